//! Totals, grouped mismatches and the pass criteria.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::json;

use crate::case::{Case, Request, Role};
use crate::client::Response;
use crate::compare::{self, Aspect, Mismatch};
use crate::differences::Difference;

/// Mismatches that differ only in quoted values and numbers form one group.
fn group_key(detail: &str) -> String {
    detail
        .split('"')
        .step_by(2)
        .flat_map(str::chars)
        .filter(|it| !it.is_ascii_digit())
        .take(200)
        .collect()
}

#[derive(Default)]
struct Totals {
    different_responses: usize,
    different_verdicts: usize,
    wrongly_accepted: usize,
    missing_warnings: usize,
}

impl Totals {
    fn add(&mut self, mismatches: &[Mismatch]) {
        let count = |aspect| mismatches.iter().filter(|it| it.aspect == aspect).count();
        self.different_responses += mismatches.len().min(1);
        self.different_verdicts += (count(Aspect::Accepted) + count(Aspect::Rejected)).min(1);
        self.wrongly_accepted += count(Aspect::Accepted).min(1);
        self.missing_warnings += count(Aspect::MissingWarning);
    }
}

#[derive(Default)]
pub(crate) struct Report {
    /// The listed differences, each with the number of mismatches that it covers.
    differences: Vec<(Difference, usize)>,
    requests: usize,
    reference_rejections: usize,
    reference_warnings: usize,
    all: Totals,
    unlisted: Totals,
    /// The size and first example of each group of unlisted mismatches.
    groups: BTreeMap<(Aspect, String), (usize, String)>,
    /// The log has one JSON line for each request with an unlisted mismatch.
    log: String,
    /// The objects that the reference refused to store, and whose updates were therefore not compared.
    rejected_samples: String,
}

impl Report {
    pub(crate) fn new(differences: Vec<Difference>) -> Self {
        Self { differences: differences.into_iter().map(|it| (it, 0)).collect(), ..Self::default() }
    }

    pub(crate) fn add(&mut self, case: &Case, expected: &[Response], actual: &[Response]) {
        for ((request, expected), actual) in case.requests.iter().zip(expected).zip(actual) {
            if request.role == Role::Prerequisite && !expected.is_success() {
                self.rejected_samples += &format!("{}: {}\n", case.name, expected.message());
            }
            if request.role != Role::Fixture {
                self.compare(
                    &format!("{} {}", case.name, request.label),
                    request,
                    expected,
                    actual,
                );
            }
        }
    }

    fn compare(&mut self, name: &str, request: &Request, expected: &Response, actual: &Response) {
        self.requests += 1;
        self.reference_rejections += usize::from(!expected.is_success());
        self.reference_warnings += expected.warnings.len();
        let mut mismatches = compare::responses(expected, actual);
        if request.role == Role::Verdict {
            mismatches.retain(|it| matches!(it.aspect, Aspect::Accepted | Aspect::Rejected));
        }
        self.all.add(&mismatches);
        let line = |it: &Mismatch| format!("{:?} {}", it.aspect, it.detail);
        mismatches.retain(|mismatch| {
            let (line, mut differences) = (line(mismatch), self.differences.iter_mut());
            let listed = differences.find(|(it, _)| it.covers(name, &line, actual.message()));
            let Some((_, count)) = listed else { return true };
            *count += 1;
            false
        });
        self.unlisted.add(&mismatches);
        for mismatch in &mismatches {
            let key = (mismatch.aspect, group_key(&mismatch.detail));
            let example = || (0, format!("{:.300}\n       {name:.300}", line(mismatch)));
            self.groups.entry(key).or_insert_with(example).0 += 1;
        }
        if !mismatches.is_empty() {
            let mismatches: Vec<_> = mismatches.iter().map(line).collect();
            let entry = json!({"name": name, "request": request, "mismatches": mismatches,
                "reference": expected.message(), "podium": actual.message()});
            self.log += &format!("{entry}\n");
        }
    }

    pub(crate) fn summary(&self) -> String {
        let mut text = format!(
            "{} requests; the reference rejected {} and sent {} warnings\n",
            self.requests, self.reference_rejections, self.reference_warnings
        );
        for (title, it) in [("in total", &self.all), ("outside the list", &self.unlisted)] {
            text += &format!(
                "{title}: {} different verdicts ({} accepted only by Podium), {} missing warnings, {} responses with any mismatch\n",
                it.different_verdicts,
                it.wrongly_accepted,
                it.missing_warnings,
                it.different_responses
            );
        }
        text
    }

    fn groups(&self) -> impl Iterator<Item = String> {
        self.groups.values().map(|(count, example)| format!("{count:6} {example}\n"))
    }

    pub(crate) fn write(&self, directory: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(directory)?;
        let mut summary = self.summary();
        summary.extend(self.differences.iter().map(|(it, n)| format!("{n:6} {}\n", it.summary)));
        std::fs::write(directory.join("summary.txt"), summary)?;
        std::fs::write(directory.join("mismatches.txt"), self.groups().collect::<String>())?;
        std::fs::write(directory.join("rejected-samples.txt"), &self.rejected_samples)?;
        std::fs::write(directory.join("requests.jsonl"), &self.log)
    }

    pub(crate) fn assert_agreement(&self) {
        let it = &self.unlisted;
        for (holds, criterion) in [
            (self.requests > 0, "at least one request is selected"),
            (it.wrongly_accepted == 0, "Podium accepts no invalid request"),
            (it.different_verdicts <= self.requests / 1000, "99.9 % of the verdicts agree"),
            (
                it.missing_warnings <= self.reference_warnings / 20,
                "Podium sends 95 % of the warnings",
            ),
            (it.different_responses <= self.requests / 100, "99 % of the responses agree entirely"),
        ] {
            assert!(holds, "expected: {criterion}\n{}", self.groups().take(40).collect::<String>());
        }
    }

    /// Panics unless there are requests, and all their mismatches are in the list.
    pub(crate) fn assert_no_mismatch(&self) {
        assert!(self.requests > 0, "no request is selected");
        assert!(self.unlisted.different_responses == 0, "{}", self.groups().collect::<String>());
    }

    /// Panics unless every verdict outside the list agrees, in at least 2,000 requests of which many have each verdict.
    pub(crate) fn assert_equal_verdicts(&self) {
        assert_eq!(self.rejected_samples, "");
        assert!(self.unlisted.different_verdicts == 0, "{}", self.groups().collect::<String>());
        let accepted = self.requests - self.reference_rejections;
        assert!(
            self.requests >= 2000 && accepted.min(self.reference_rejections) >= 500,
            "{}",
            self.summary()
        );
    }
}
