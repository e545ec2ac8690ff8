//! Parses the output of `nft --json` (libnftables-json(5)).
//!
//! Tables are listed one by one: nft 1.0.6 prints broken JSON for a table with the flag `owner`, such as the node's guard.

use std::collections::BTreeSet;

use serde_json::Value;

use super::trace::{BaseChain, Condition, Field, Rule, Table, Verdict};
use super::{FirewallError, output_of};

/// Returns the family and name of each table that has an IPv4 chain at the input or forward hook.
pub(super) fn filtering_tables() -> Result<BTreeSet<String>, FirewallError> {
    let name = |object: &Value| {
        let (chain, family) = (&object["chain"], object["chain"]["family"].as_str()?);
        let is_filtering = matches!(family, "ip" | "inet") && base_chain(chain).is_some();
        is_filtering.then_some(format!("{family} {}", chain["table"].as_str()?))
    };
    Ok(list("list chains")?.iter().filter_map(name).collect())
}

/// Reads the table with this family and name.
pub(super) fn read(name: &str) -> Result<Table, FirewallError> {
    Ok(parse(&list(&format!("list table {name}"))?))
}

pub(super) fn parse(objects: &[Value]) -> Table {
    let mut table = Table::default();
    for object in objects {
        if values(&object["table"]["flags"]).is_some_and(|flags| flags.iter().any(|flag| flag == "dormant")) {
            return Table::default();
        }
        table.bases.extend(base_chain(&object["chain"]));
        if let (Some(chain), Some(statements)) = (object["rule"]["chain"].as_str(), object["rule"]["expr"].as_array()) {
            table.chains.entry(chain.to_owned()).or_default().extend(rules(statements));
        }
    }
    table
}

fn list(command: &str) -> Result<Vec<Value>, FirewallError> {
    let Some(text) = output_of("nft", &["--json", "--terse", command])? else { return Ok(Vec::new()) };
    let listing: Value =
        serde_json::from_str(&text).map_err(|error| FirewallError { program: "nft", cause: format!("{command}: {error}") })?;
    Ok(listing["nftables"].as_array().cloned().unwrap_or_default())
}

fn base_chain(chain: &Value) -> Option<BaseChain> {
    let hook = chain["hook"].as_str().filter(|hook| matches!(*hook, "input" | "forward"))?;
    let name = chain["name"].as_str()?.to_owned();
    Some(BaseChain { name, is_forward: hook == "forward", drops_by_default: chain["policy"] == "drop" })
}

/// Converts the statements of one nftables rule to model rules: none if it has no verdict, and one per entry if it has a
/// verdict map.
fn rules(statements: &[Value]) -> Vec<Rule> {
    let mut conditions = Vec::new();
    for statement in statements {
        if let Some(verdict) = verdict(statement) {
            return vec![Rule { conditions, verdict }];
        }
        if let Some(entries) = statement["vmap"]["data"]["set"].as_array() {
            let rule = |entry: &Value| {
                let mut conditions = conditions.clone();
                conditions.push(condition(&statement["vmap"]["key"], "==", &entry[0]));
                Some(Rule { conditions, verdict: verdict(&entry[1])? })
            };
            return entries.iter().filter_map(rule).collect();
        }
        if let Some(test) = statement.get("match") {
            conditions.push(condition(&test["left"], test["op"].as_str().unwrap_or_default(), &test["right"]));
        } else if !["counter", "log", "mangle"].iter().any(|&action| statement.get(action).is_some()) {
            conditions.push(None);
        }
    }
    Vec::new()
}

fn verdict(statement: &Value) -> Option<Verdict> {
    let (name, details) = statement.as_object()?.iter().next()?;
    match name.as_str() {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "xt" if details["name"] == "REJECT" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => Some(Verdict::Jump(details["target"].as_str()?.to_owned())),
        "goto" => Some(Verdict::Goto(details["target"].as_str()?.to_owned())),
        _ => None,
    }
}

fn condition(left: &Value, operator: &str, right: &Value) -> Option<Condition> {
    let header = left["payload"]["field"].as_str().filter(|_| left["payload"]["protocol"] == "ip");
    let field = match (left["meta"]["key"].as_str(), left["ct"]["key"].as_str(), header) {
        (Some("iif" | "iifname"), _, _) => Field::InputInterface,
        (Some("oif" | "oifname"), _, _) => Field::OutputInterface,
        (Some("l4proto"), _, _) | (_, _, Some("protocol")) => Field::Protocol,
        (_, Some("state" | "status"), _) => Field::State,
        (_, _, Some("saddr")) => Field::Source,
        (_, _, Some("daddr")) => Field::Destination,
        _ => return None,
    };
    let is_negated = match operator {
        "==" | "in" => false,
        "!=" => true,
        _ => return None,
    };
    Some(Condition { field, values: values(right)?, is_negated })
}

/// Parses a name, an address, a prefix, or a list or anonymous set of those. Returns `None` for anything else.
fn values(value: &Value) -> Option<Vec<String>> {
    if let Some(text) = value.as_str() {
        return (!text.starts_with('@')).then(|| vec![text.to_owned()]);
    }
    if let Some(prefix) = value.get("prefix") {
        return Some(vec![format!("{}/{}", prefix["addr"].as_str()?, prefix["len"].as_u64()?)]);
    }
    let elements = value.get("set").unwrap_or(value).as_array()?;
    Some(elements.iter().map(values).collect::<Option<Vec<_>>>()?.concat())
}
