//! A directory with the usage of one node, in one file for each UTC day.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use api::ErrorCode;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use membership::OperationError;
use node::registry::Metered;
use serde::{Deserialize, Serialize};
use types::Tenant;

pub(super) const FORMAT: u32 = 1;
const RETENTION: Duration = Duration::from_hours(400 * 24);

pub(super) type Tenants = BTreeMap<Tenant, Metered>;

/// The content of a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Day {
    format: u32,
    pub(super) tenants: Tenants,
    /// The time until which machines are counted, in milliseconds since the Unix epoch. Release 34b0956 did not record it.
    #[serde(default)]
    pub(super) until_unix_ms: u64,
}

impl Default for Day {
    fn default() -> Self {
        Self { format: FORMAT, tenants: Tenants::new(), until_unix_ms: 0 }
    }
}

/// The directory. It need not exist.
pub(super) struct Days(pub(super) PathBuf);

impl Days {
    fn path(&self, date: Date) -> PathBuf {
        self.0.join(format!("{date}.json"))
    }

    /// Returns the days that have a file, each with the time of its last change.
    pub(super) fn list(&self) -> io::Result<BTreeMap<Date, SystemTime>> {
        let mut days = BTreeMap::new();
        if self.0.exists() {
            for entry in fs::read_dir(&self.0)? {
                let entry = entry?;
                if let Some(date) = entry.file_name().to_str().and_then(|name| parse_day(name.strip_suffix(".json")?).ok()) {
                    days.insert(date, entry.metadata()?.modified()?);
                }
            }
        }
        Ok(days)
    }

    /// Reads a day. One without a file is empty.
    pub(super) fn read(&self, date: Date) -> io::Result<Day> {
        let path = self.path(date);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(day @ Day { format: FORMAT, .. }) => Ok(day),
            Ok(Day { format, .. }) => Err(io::Error::other(format!("{} has the unknown format {format}", path.display()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Day::default()),
            Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
        }
    }

    /// Calls `each` with the usage of each day in a range.
    pub(super) fn visit(&self, range: &RangeInclusive<Date>, mut each: impl FnMut(Tenants)) -> io::Result<()> {
        self.list()?
            .into_keys()
            .filter(|date| range.contains(date))
            .try_for_each(|date| self.read(date).map(|day| each(day.tenants)))
    }

    /// Replaces a day, atomically. The caller allows one write at a time.
    pub(super) fn write(&self, date: Date, day: &Day) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        let mut file = fs::File::create(self.0.join("new"))?;
        file.write_all(&serde_json::to_vec(day)?).and_then(|()| file.sync_all())?;
        fs::rename(self.0.join("new"), self.path(date))
    }

    /// Removes the days that are too old, and returns whether others remain.
    pub(super) fn remove_old(&self) -> io::Result<bool> {
        let mut old = self.list()?;
        let kept = old.split_off(&first_kept_day());
        old.into_keys().try_for_each(|date| fs::remove_file(self.path(date)))?;
        Ok(!kept.is_empty())
    }
}

pub(super) fn today() -> Date {
    day_of(identity::clock::wall())
}

pub(super) fn first_kept_day() -> Date {
    day_of(identity::clock::wall() - RETENTION)
}

fn day_of(time: SystemTime) -> Date {
    Offset::UTC.to_datetime(Timestamp::try_from(time).unwrap_or_default()).date()
}

pub(super) fn parse_day(text: &str) -> Result<Date, OperationError> {
    let date = Date::strptime("%Y-%m-%d", text).ok().filter(|date| date.year() >= 1000);
    let message = || format!("invalid date {:?}", format!("{text:.20}"));
    date.ok_or_else(|| OperationError::new(ErrorCode::BadRequest, message(), "write a day of the calendar as YYYY-MM-DD"))
}
