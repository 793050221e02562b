//! Record of the boot phases that may fail in the boot assessment of a new image.
//!
//! The node writes it before it reboots into the image, and that image's PID 1 reads it. Without a record for the running
//! build, any phase may fail: rollbacks and upgrades from version 0.4.0 have none.

use std::collections::BTreeSet;
use std::fs;

use super::BuildId;

/// The boot phases that already failed on the previous image, or whose failure the administrator has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToleratedFailures {
    /// The image that the record applies to.
    pub build: BuildId,
    pub phases: BTreeSet<String>,
}

impl ToleratedFailures {
    /// The record's location on STATE.
    pub const PATH: &str = "/var/lib/podium/os/tolerated-failures";

    /// Reads the record, if there is one for this build.
    pub fn read(build: BuildId) -> Option<Self> {
        let text = fs::read_to_string(Self::PATH).ok()?;
        Self::parse(&text).filter(|record| record.build == build)
    }

    /// Serializes the record.
    pub fn to_text(&self) -> String {
        let phases: Vec<&str> = self.phases.iter().map(String::as_str).collect();
        format!("build={}\nphases={}\n", self.build, phases.join(" "))
    }

    fn parse(text: &str) -> Option<Self> {
        let phases = text.lines().find_map(|line| line.strip_prefix("phases="))?;
        let phases = phases.split_whitespace().map(str::to_owned).collect();
        Some(Self { build: BuildId::find_in(text)?, phases })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerated_failures_format_matches_its_fixtures() {
        let phases = ["tuning", "watchdog"].map(str::to_owned).into();
        let record = ToleratedFailures { build: BuildId(0xb1), phases };
        let strict = ToleratedFailures { phases: BTreeSet::new(), ..record.clone() };
        for record in [&record, &strict] {
            assert_eq!(ToleratedFailures::parse(&record.to_text()).as_ref(), Some(record));
        }
        assert_eq!(ToleratedFailures::parse("build=b1\n"), None);
        podium_formats::Format::new("tolerated-failures", 1)
            .bytes("path", ToleratedFailures::PATH)
            .bytes("text", record.to_text())
            .check();
    }
}
