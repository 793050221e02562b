//! Differential test: sends the same requests to Podium's API server and to kube-apiserver, and compares the responses.
//!
//! See docs/internals/differential-test.md.

mod case;
#[path = "../../../../api/server/tests/support/cel.rs"]
#[allow(unreachable_pub, reason = "shared with the API server's tests")]
mod cel;
mod client;
mod compare;
mod decoders;
mod differences;
mod generate;
mod guards;
#[path = "../../../../api/server/tests/support/pki.rs"]
#[allow(dead_code, unreachable_pub, reason = "shared with the API server's tests")]
mod pki;
mod protobuf;
mod report;
mod scenarios;
mod schema;
mod servers;

use std::path::{Path, PathBuf};

use regex::Regex;

use case::{Case, digest};
use client::{Client, Response};
use report::Report;
use scenarios::Scenarios;
use schema::Schemas;

/// Resolves a path in the repository.
fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(path)
}

/// Reads a data file of this crate at run time, so that editing it needs no rebuild.
fn data(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(name)).expect(name)
}

fn setting(name: &str) -> Option<String> {
    std::env::var(format!("PODIUM_DIFFERENTIAL_{name}")).ok().filter(|value| !value.is_empty())
}

/// Runs a case on the reference, or reads its responses from the cache if one is configured.
async fn reference_responses(reference: &Client, case: &Case) -> Vec<Response> {
    let Some(cache) = setting("CACHE") else { return reference.run(case).await };
    let key = digest(&serde_json::to_string(case).expect("a case is JSON"));
    let file = Path::new(&cache).join(format!("{key:016x}.json"));
    let cached = std::fs::read_to_string(&file).ok();
    if let Some(responses) = cached.and_then(|text| serde_json::from_str(&text).ok()) {
        return responses;
    }
    let responses = reference.run(case).await;
    std::fs::create_dir_all(cache).expect("the cache is writable");
    let text = serde_json::to_string(&responses).expect("responses are JSON");
    std::fs::write(file, text).expect("the cache is writable");
    responses
}

/// Runs one case in `one_in`, selected by the seed, of those whose name matches `pattern`.
async fn run(pattern: &str, one_in: u64) -> Report {
    let seed = setting("SEED").map_or(1, |seed| seed.parse().expect("the seed is a number"));
    let only = Regex::new(pattern).expect("a regular expression");
    let pki = pki::Pki::new();
    let reference = servers::Reference::start(&pki, "--authorization-mode=RBAC").await;
    let podium = servers::start_podium(&pki).await;
    let schemas = Schemas::fetch(&reference.client).await;
    let scenarios = Scenarios::load();
    for case in scenarios.setup(&schemas) {
        tokio::join!(reference.client.run(&case), podium.run(&case));
    }
    let is_selected = |name: &str| {
        only.is_match(name) && digest(&format!("{name} {seed}")).is_multiple_of(one_in)
    };
    let mut cases = generate::cases(&schemas, &scenarios, seed, &is_selected);
    cases.extend(scenarios.cases(&schemas).into_iter().filter(|case| is_selected(&case.name)));
    let mut report = Report::new(differences::load());
    let mut encoder = protobuf::EncoderCheck::default();
    let mut undecodable = Vec::new();
    for case in &cases {
        encoder.add(&reference.client, case).await;
        let (expected, actual) =
            tokio::join!(reference_responses(&reference.client, case), podium.run(case));
        report.add(case, &expected, &actual);
        let errors = actual.iter().filter_map(|response| decoders::find_error(&response.body));
        undecodable.extend(errors.map(|error| format!("{}: {error}", case.name)));
    }
    if let Some(directory) = setting("REPORT") {
        report.write(Path::new(&directory)).expect("the report directory is writable");
    }
    println!("seed {seed}\n{}", report.summary());
    assert!(
        undecodable.is_empty(),
        "components cannot decode these accepted objects: {undecodable:#?}"
    );
    encoder.assert_agreement();
    report
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sampled_responses_match_kube_apiserver() {
    run(&setting("ONLY").unwrap_or_default(), 30).await.assert_agreement();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrected_cases_match_kube_apiserver_exactly() {
    let list = data("corrected.txt");
    let patterns: Vec<&str> =
        list.lines().filter(|it| !it.is_empty() && !it.starts_with('#')).collect();
    run(&format!("^({})$", patterns.join("|")), 1).await.assert_no_mismatch();
}

mod long {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_responses_match_kube_apiserver() {
        super::run(&super::setting("ONLY").unwrap_or_default(), 1).await.assert_agreement();
    }
}
