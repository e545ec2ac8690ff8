//! Liveness and readiness of this node.

use control::state::Life;

use super::Nodes;

impl Nodes {
    /// Checks whether the node should go on running. A lost quorum is no reason for a restart.
    ///
    /// # Errors
    /// The cause, if only a restart helps and it would kill no machine.
    pub fn check_live(&self) -> Result<(), String> {
        match self.local.member().ok().and_then(|member| member.consensus.stopped()) {
            Some(why) if self.local.service().counts().running == 0 => Err(format!("Raft has stopped: {why}")),
            _ => Ok(()),
        }
    }

    /// Checks whether the node can serve requests. A voter must also count for the quorum, so that another may stop.
    ///
    /// # Errors
    /// The cause.
    pub async fn check_ready(&self) -> Result<(), String> {
        let Ok(member) = self.local.member() else { return Ok(()) };
        if member.capacity.is_closed() {
            return Err("the node is stopping".to_owned());
        }
        let state = member.read().await.map_err(|error| error.to_string())?;
        let is_voter = member.identity.certificate().peer().role == identity::Role::Voter;
        if !member.is_registered(&state) || state.nodes[&member.node()].life != Life::Up {
            Err("the cluster does not list the node as up".to_owned())
        } else if is_voter && !member.consensus.voters().contains(&member.node()) {
            Err("the node does not vote yet".to_owned())
        } else {
            Ok(())
        }
    }
}
