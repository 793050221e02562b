//! The list of accepted differences (differences.yaml), and the documentation page generated from it.

use std::cell::RefCell;
use std::collections::HashMap;

use regex::Regex;
use serde::Deserialize;

use crate::servers::VERSION;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Difference {
    pub(crate) summary: String,
    reason: String,
    category: Category,
    matches: Vec<Matcher>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Category {
    Intended,
    Version,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Matcher {
    request: Option<Pattern>,
    mismatch: Option<Pattern>,
    response: Option<Pattern>,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Pattern {
    regex: Regex,
    /// Texts repeat, and matching is slow in an unoptimized build.
    results: RefCell<HashMap<String, bool>>,
}

impl Pattern {
    fn is_match(&self, text: &str) -> bool {
        *self
            .results
            .borrow_mut()
            .entry(text.to_owned())
            .or_insert_with(|| self.regex.is_match(text))
    }
}

impl TryFrom<String> for Pattern {
    type Error = regex::Error;

    fn try_from(pattern: String) -> Result<Self, Self::Error> {
        Regex::new(&pattern).map(|regex| Self { regex, results: RefCell::default() })
    }
}

impl Difference {
    pub(crate) fn covers(&self, request: &str, mismatch: &str, response: &str) -> bool {
        self.matches.iter().any(|it| {
            [(&it.mismatch, mismatch), (&it.request, request), (&it.response, response)]
                .iter()
                .all(|(pattern, text)| pattern.as_ref().is_none_or(|it| it.is_match(text)))
        })
    }
}

pub(crate) fn load() -> Vec<Difference> {
    serde_saphyr::from_str(&crate::data("differences.yaml")).expect("differences.yaml")
}

fn page(differences: &[Difference]) -> String {
    let mut page = format!(
        "# API differences from kube-apiserver\n\n\
         <!-- `make update-snapshots` generates this page from orchestrator/testing/differential/differences.yaml. -->\n\n\
         The [differential test](../internals/differential-test.md) compares Podium's responses with those of kube-apiserver {VERSION}.\n\
         This page lists the differences that it accepts. Any other difference is a bug; the test's page describes the known ones.\n\
         For design and runtime behaviour, see [Differences from Kubernetes](differences-from-kubernetes.md).\n"
    );
    for (category, heading) in [
        (Category::Intended, "Intended differences"),
        (Category::Version, "Differences due to the reference's version"),
    ] {
        page += &format!("\n## {heading}\n\n| Podium's behaviour | Reason |\n|---|---|\n");
        for difference in differences.iter().filter(|it| it.category == category) {
            page += &format!("| {} | {} |\n", difference.summary, difference.reason);
        }
    }
    page
}

#[test]
fn documentation_lists_the_differences() {
    let (file, page) = (crate::repository("docs/reference/api-differences.md"), page(&load()));
    if std::env::var_os("PODIUM_UPDATE_SNAPSHOTS").is_some() {
        std::fs::write(&file, &page).expect("the page is writable");
    }
    let current = std::fs::read_to_string(file).expect("the page exists");
    assert!(current == page, "the page of API differences is stale: run `make update-snapshots`");
}
