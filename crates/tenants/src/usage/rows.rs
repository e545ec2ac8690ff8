//! Sums up usage for a report.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use api::wire::{UsageQuery, UsageRow};
use api::{Caller, ErrorCode};
use jiff::civil::Date;
use membership::OperationError;
use membership::owned::Entry;
use node::registry::{Metered, Totals};
use types::Tenant;

use super::days::{Tenants, parse_day};

/// The usage that a query asks for, as far as it has been added.
#[derive(Clone)]
pub(super) struct Rows {
    pub(super) tenant: Option<Tenant>,
    pub(super) days: RangeInclusive<Date>,
    label: Option<String>,
    /// Totals by tenant and label value.
    totals: BTreeMap<(String, Option<String>), Totals>,
}

impl Rows {
    /// Validates a caller's query.
    pub(super) fn new(caller: &Caller, query: &UsageQuery) -> Result<Self, OperationError> {
        let tenant = caller.tenant_for(query.tenant.as_deref())?;
        let day = |text: &Option<String>, default| text.as_deref().map_or(Ok(default), parse_day);
        let days = day(&query.since, Date::MIN)?..=day(&query.until, Date::MAX)?;
        if days.is_empty() {
            return Err(OperationError::new(ErrorCode::BadRequest, "`since` is after `until`", "swap them"));
        }
        if query.label.as_ref().is_some_and(|label| label.contains('=')) {
            let remedy = "give only its name, to get a row for each of its values";
            return Err(OperationError::new(ErrorCode::BadRequest, "the label has a value", remedy));
        }
        Ok(Self { tenant, days, label: query.label.clone(), totals: BTreeMap::new() })
    }

    fn add(&mut self, tenant: String, value: Option<String>, totals: Totals) {
        *self.totals.entry((tenant, value)).or_default() += totals;
    }

    /// Adds a row for each value of the label, and one for the rest.
    pub(super) fn add_tenants(&mut self, mut tenants: Tenants) {
        tenants.retain(|tenant, _| self.tenant.as_ref().is_none_or(|wanted| wanted == tenant));
        for (tenant, Metered { total: mut rest, mut labels }) in tenants {
            for (value, totals) in self.label.as_ref().and_then(|label| labels.remove(label)).unwrap_or_default() {
                rest.starts = rest.starts.saturating_sub(totals.starts);
                rest.machine_seconds -= totals.machine_seconds;
                rest.vcpu_seconds -= totals.vcpu_seconds;
                rest.gib_seconds -= totals.gib_seconds;
                self.add(tenant.to_string(), Some(value), totals);
            }
            // Less than this is a rounding error.
            if rest.machine_seconds > 1e-4 {
                self.add(tenant.to_string(), None, rest);
            }
        }
    }

    /// Adds another node's response to the same query.
    pub(super) fn add_rows(&mut self, rows: Vec<UsageRow>) {
        for UsageRow { tenant, value, starts, machine_seconds, vcpu_seconds, gib_seconds } in rows {
            self.add(tenant, value, Totals { starts, machine_seconds, vcpu_seconds, gib_seconds });
        }
    }

    /// Adds a lost machine, from the time until which its node has counted it until that node was declared lost.
    pub(super) fn add_lost(&mut self, entry: &Entry, counted_until_unix_ms: u64) {
        let Some(ended) = &entry.machine.ended else { return };
        let midnight = |day: &Date| day.duration_since(Date::constant(1970, 1, 1)).as_secs_f64();
        let since = entry.since_unix_ms.max(counted_until_unix_ms) as f64 / 1000.0;
        let until = ended.unix_ms as f64 / 1000.0;
        let seconds = until.min(midnight(self.days.end()) + 86_400.0) - since.max(midnight(self.days.start()));
        if seconds > 0.0 {
            let totals = Totals {
                starts: u64::from(entry.since_unix_ms > counted_until_unix_ms && since >= midnight(self.days.start())),
                machine_seconds: seconds,
                vcpu_seconds: seconds * f64::from(entry.vcpus),
                gib_seconds: seconds * entry.memory_bytes as f64 / f64::from(1 << 30),
            };
            let value = self.label.as_ref().and_then(|label| entry.machine.labels.get(label).cloned());
            self.add(entry.machine.tenant.clone(), value, totals);
        }
    }

    pub(super) fn finish(self) -> Vec<UsageRow> {
        let row = |((tenant, value), Totals { starts, machine_seconds, vcpu_seconds, gib_seconds })| UsageRow {
            tenant,
            value,
            starts,
            machine_seconds,
            vcpu_seconds,
            gib_seconds,
        };
        self.totals.into_iter().map(row).collect()
    }
}
