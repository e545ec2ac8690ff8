//! Networks. Machines cannot reach each other, so a network only decides whether its one container has internet access.

use bollard_stubs::models::NetworkCreateRequest;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::container_record::{Container, check_name};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::{Filters, Labels};
use crate::http::{self, Call, Response};
use crate::records::{Record, add, new_id};
use crate::times;

/// The networks that always exist, with their drivers.
const PREDEFINED: [(&str, &str); 2] = [("bridge", "bridge"), ("none", "null")];
const SERVICE_LABEL: &str = "com.docker.compose.service";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Network {
    pub(crate) id: String,
    pub(crate) name: String,
    driver: String,
    labels: Labels,
    pub(crate) is_internal: bool,
    created_ns: u64,
}

impl Record for Network {
    const KIND: &str = "network";
}

impl Network {
    fn is_predefined(&self) -> bool {
        self.created_ns == 0
    }

    fn json(&self) -> Value {
        json!({
            "Name": self.name, "Id": self.id, "Created": times::text(self.created_ns), "Scope": "local", "Driver": self.driver,
            "Internal": self.is_internal, "Labels": self.labels, "EnableIPv6": false, "Attachable": false, "Ingress": false,
            "IPAM": {"Driver": "default", "Config": []}, "Options": {}, "Containers": {},
        })
    }

    /// Refuses a second container, which would expect to reach the first. Compose may replace the container of a service.
    pub(crate) async fn check_is_alone(&self, engine: &Engine, labels: &Labels) -> Result<()> {
        if self.is_predefined() {
            return Ok(());
        }
        let service = labels.get(SERVICE_LABEL);
        let is_peer = |other: &Container| service.is_none() || other.labels().get(SERVICE_LABEL) != service;
        match self.containers(engine).await?.iter().find(|other| is_peer(other)) {
            None => Ok(()),
            Some(other) => Err(Error::unsupported(format!(
                "containers that talk to each other, and {} is already on the network {}. To run several services, start \
                 Docker inside one machine: see recipes/docker in farfork's repository",
                other.name, self.name
            ))),
        }
    }

    async fn containers(&self, engine: &Engine) -> Result<Vec<Container>> {
        let all = engine.records.list::<Container>("").await?;
        Ok(all.into_iter().map(|stored| stored.value).filter(|container| container.networks.contains_key(&self.name)).collect())
    }
}

fn predefined() -> impl Iterator<Item = Network> {
    PREDEFINED.into_iter().map(|(name, driver)| Network {
        id: blake3::hash(name.as_bytes()).to_hex().to_string(),
        name: name.to_owned(),
        driver: driver.to_owned(),
        is_internal: name == "none",
        ..Network::default()
    })
}

async fn all(engine: &Engine) -> Result<Vec<Network>> {
    Ok(predefined().chain(engine.records.list::<Network>("").await?.into_iter().map(|stored| stored.value)).collect())
}

pub(crate) async fn find(engine: &Engine, given: &str) -> Result<Network> {
    if let Some(network) = predefined().find(|network| network.name == given) {
        return Ok(network);
    }
    let all = all(engine).await?;
    let by_id = || all.iter().find(|network| !given.is_empty() && network.id.starts_with(given));
    let found = all.iter().find(|network| network.name == given).or_else(by_id);
    found.cloned().ok_or_else(|| Error::not_found(format!("network {given} not found")))
}

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["name", "id", "driver", "type"])?;
    let is_wanted = |network: &&Network| {
        filters.has_name(&network.name)
            && filters.any("id", |id| network.id.starts_with(id))
            && filters.is("driver", &network.driver)
            && filters.is("type", if network.is_predefined() { "builtin" } else { "custom" })
            && filters.has_labels(&network.labels)
    };
    Ok(http::ok(&all(engine).await?.iter().filter(is_wanted).map(Network::json).collect()))
}

pub(crate) async fn inspect(engine: &Engine, given: &str) -> Result<Response> {
    Ok(http::ok(&find(engine, given).await?.json()))
}

pub(crate) async fn create(engine: &Engine, mut call: Call) -> Result<Response> {
    let request: NetworkCreateRequest = call.json().await?;
    check_name("network", &request.name)?;
    if let Some(driver) = request.driver.filter(|driver| !["", "bridge"].contains(&driver.as_str())) {
        return Err(Error::unsupported(format!("the network driver {driver}")));
    }
    let has_options = request.options.is_some_and(|options| !options.is_empty())
        || request.ipam.and_then(|ipam| ipam.config).is_some_and(|subnets| !subnets.is_empty())
        || request.enable_ipv6 == Some(true);
    let network = Network {
        id: new_id(),
        name: request.name,
        driver: "bridge".to_owned(),
        labels: request.labels.into_iter().flatten().collect(),
        is_internal: request.internal == Some(true),
        created_ns: times::now(),
    };
    let is_reserved = network.name == "host" || predefined().any(|other| other.name == network.name);
    if is_reserved || !engine.records.commit(vec![add(&network.name, &network)]).await? {
        return Err(Error::conflict(format!("network with name {} already exists", network.name)));
    }
    engine.events.add("network", "create", &network.id, [("name".to_owned(), network.name)].into());
    let warning = if has_options { "farfork ignores the options, subnets and IPv6 of networks" } else { "" };
    Ok(http::json(StatusCode::CREATED, &json!({"Id": network.id, "Warning": warning})))
}

pub(crate) async fn remove(engine: &Engine, given: &str) -> Result<Response> {
    let network = find(engine, given).await?;
    let forbidden =
        |why: &str| Error::new(StatusCode::FORBIDDEN, format!("error while removing network: network {given} {why}"));
    let stored = engine.records.get::<Network>(&network.name).await?.ok_or_else(|| forbidden("is pre-defined"))?;
    if network.containers(engine).await?.iter().any(Container::is_running) {
        return Err(forbidden("has active endpoints"));
    }
    engine.records.commit(vec![stored.remove()]).await?;
    engine.events.add("network", "destroy", &network.id, [("name".to_owned(), network.name)].into());
    Ok(http::done())
}
