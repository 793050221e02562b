//! Campaign progress: the state file under `.podium`, and the report generated from it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

/// The first campaign case. CI and `make test-full` use lower numbers (`SEEDS` in the Makefile).
const FIRST: u64 = 1_001;
/// Output lines kept per failure: the reproduction hints, or else the last lines.
const LINES_KEPT: usize = 6;

/// All campaigns, by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress(BTreeMap<String, SuiteProgress>);

/// The progress of one campaign.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SuiteProgress {
    /// The first untested case.
    pub(crate) next: u64,
    seconds: u64,
    /// Open failures. Delete an entry from the file when it is fixed.
    findings: Vec<Finding>,
}

/// A failure in one round.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// The first case of the round.
    first: u64,
    said: Vec<String>,
}

impl Progress {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let name = || path.display().to_string();
        if !path.try_exists().with_context(name)? {
            return Ok(Self::default());
        }
        let text = std::fs::read_to_string(path).with_context(name)?;
        serde_json::from_str(&text).with_context(name)
    }

    /// Writes the file atomically.
    pub(crate) fn write(&self, path: &Path) -> anyhow::Result<()> {
        let fresh = path.with_extension("new");
        std::fs::write(&fresh, serde_json::to_string_pretty(self)? + "\n")
            .with_context(|| fresh.display().to_string())?;
        std::fs::rename(&fresh, path).with_context(|| path.display().to_string())
    }

    pub(crate) fn of(&mut self, name: &str) -> &mut SuiteProgress {
        let new = || SuiteProgress { next: FIRST, seconds: 0, findings: Vec::new() };
        self.0.entry(name.to_owned()).or_insert_with(new)
    }

    /// Formats the output of all failures as Markdown.
    pub(crate) fn findings(&self) -> String {
        let mut text = String::new();
        for (name, campaign) in &self.0 {
            for finding in &campaign.findings {
                let said = finding.said.join("\n");
                let _ =
                    write!(text, "\n**{name}**, from {} on:\n\n```\n{said}\n```\n", finding.first);
            }
        }
        text
    }
}

impl SuiteProgress {
    pub(crate) fn advance(&mut self, cases: u64, took: Duration, finding: Option<Finding>) {
        self.next += cases;
        self.seconds += took.as_secs();
        self.findings.extend(finding);
    }

    pub(crate) fn row(&self, name: &str, case: &str) -> String {
        let hours = self.seconds as f64 / 3_600.0;
        format!(
            "| {name} | {case} | {} | {hours:.1} | {} |\n",
            self.next - FIRST,
            self.findings.len()
        )
    }
}

impl Finding {
    pub(crate) fn of(first: u64, output: &[String], status: &str) -> Self {
        let mut said: Vec<String> = output
            .iter()
            .filter(|line| describes_failure(line))
            .take(LINES_KEPT)
            .cloned()
            .collect();
        if said.is_empty() {
            said = output[output.len().saturating_sub(LINES_KEPT)..].to_vec();
        }
        said.push(status.to_owned());
        Self { first, said }
    }
}

/// Whether a line names a failed test or property, gives its error, or shows how to repeat it.
fn describes_failure(line: &str) -> bool {
    let markers = ["violates", "to repeat it", "never happened", "panicked", " FAIL ["];
    line.starts_with("Error: ") || markers.iter().any(|marker| line.contains(marker))
}
