//! Templates that are made of running machines.

use api::Caller;
use node::NodeError;
use node::service::TemplateView;
use types::{FullName, Name};

use super::whereabouts::to_its_end;
use super::{OperationError, Operations};

impl Operations {
    /// Makes a template of a machine of this node, which goes on. The template is of the machine's tenant.
    ///
    /// # Errors
    /// As [`Operations::make_template`].
    pub async fn snapshot(&self, caller: &Caller, given: &str, name: Name) -> Result<TemplateView, OperationError> {
        let machines = self.host().service().machines();
        let id = machines.id_of(given, caller.tenant())?;
        let (tenant, image) = machines
            .known(id)
            .map(|machine| (machine.tenant, machine.image))
            .ok_or_else(|| NodeError::UnknownMachine { id: given.to_owned() })?;
        self.until_settled(image).await?;
        let (own, name) = (self.clone(), FullName { tenant, name });
        to_its_end(async move {
            let named = name.clone();
            own.make_template(&name, move |service| {
                service.admit_snapshot(id)?;
                service.snapshot(id, &named).and_then(|_| service.images().template(&named))
            })
            .await
        })
        .await
    }
}
