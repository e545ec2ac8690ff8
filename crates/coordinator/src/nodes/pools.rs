//! Reusable join tokens.

use api::ErrorCode;
use api::wire::{PoolRequest, PoolRow, PoolsAnswer};
use control::command::Command;
use control::state::pool::{POOLS_MAX, worker_name};
use control::state::{Pool, PoolStep};
use membership::OperationError;
use membership::forward::Forwarded;
use membership::token::JoinToken;
use node::NodeError;
use types::Name;

use super::Nodes;

impl Nodes {
    /// Creates a pool, or replaces its token. `by` is the node that forwarded the request, if any.
    ///
    /// # Errors
    /// [`OperationError`] if the name is invalid, either node is not a voter, or there is no quorum.
    pub async fn add_pool(&self, request: &PoolRequest, by: Option<Forwarded>) -> Result<JoinToken, OperationError> {
        Forwarded::check_voter(by)?;
        let (member, name) = (self.local.member()?, Name::parse(&request.name).map_err(NodeError::from)?);
        if worker_name(&name, member.node()).is_none() {
            return Err(OperationError::Invalid(format!("a pool's name has at most {} characters", Name::BYTES_MAX - 9)));
        }
        let state = member.read().await?;
        if state.pools.named.len() >= POOLS_MAX && !state.pools.named.contains_key(&name) {
            let message = format!("the cluster has {POOLS_MAX} pools, which is the limit");
            return Err(OperationError::new(ErrorCode::Refused, message, "remove one with `farfork cluster pool rm`"));
        }
        let put = |token| Command::Pool(PoolStep::Put(name.clone(), Pool { token, expires_after_s: request.expire_after_s }));
        Ok(member.token(&name, put).await?)
    }

    /// Revokes the token of a pool.
    ///
    /// # Errors
    /// [`OperationError`] if there is no such pool, either node is not a voter, or there is no quorum.
    pub async fn remove_pool(&self, name: &str, by: Option<Forwarded>) -> Result<(), OperationError> {
        Forwarded::check_voter(by)?;
        let (member, name) = (self.local.member()?, Name::parse(name).map_err(NodeError::from)?);
        if !member.read().await?.pools.named.contains_key(&name) {
            let message = format!("there is no pool named {name}");
            return Err(OperationError::new(ErrorCode::UnknownNode, message, "see `farfork cluster pool ls`"));
        }
        Ok(member.propose(None, Command::Pool(PoolStep::Remove(name))).await.map(drop)?)
    }

    /// Lists the pools whose tokens are valid.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn pools(&self) -> Result<PoolsAnswer, OperationError> {
        let state = self.local.member()?.read().await?;
        let row = |(name, pool): (&Name, &Pool)| {
            let workers = state.nodes.iter().filter(|(id, node)| worker_name(name, **id).as_ref() == Some(&node.facts.name));
            PoolRow { name: name.to_string(), expire_after_s: pool.expires_after_s, workers: workers.count() as u64 }
        };
        Ok(PoolsAnswer { pools: state.pools.named.iter().map(row).collect() })
    }
}
