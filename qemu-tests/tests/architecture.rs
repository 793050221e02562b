//! ARCHITECTURE.md's rules that a program can check: who may use whom, and what a file looks like.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Who may depend on which crates of ours. Tests may use more.
const EDGES: &[(&str, &[&str])] = &[
    ("podium-types", &[]),
    ("podium-backup", &["podium-types"]),
    ("podium-link", &[]),
    ("podium-limits", &[]),
    ("podium-telemetry", &[]),
    (
        "podium-exporter",
        &["podium-agent", "podium-init", "podium-telemetry", "podium-tls", "podium-types"],
    ),
    ("podium-dns", &["podium-limits"]),
    ("podium-gateway", &["podium-limits", "podium-telemetry"]),
    ("podium-gateway-routes", &["podium-gateway", "podium-types"]),
    ("podium-switch", &[]),
    ("podium-tls", &[]),
    (
        "podium-fuzz",
        &[
            "podium-announce",
            "podium-api",
            "podium-backup",
            "podium-gateway",
            "podium-images",
            "podium-init",
            "podium-link",
            "podium-peer",
        ],
    ),
    ("podium-images", &["podium-tls"]),
    ("podium-disks", &["podium-init"]),
    ("podium-shim-protocol", &[]),
    ("podium-announce", &["podium-link"]),
    ("podium-dataplane", &["podium-link"]),
    ("podium-shim", &["podium-shim-protocol"]),
    ("podium-init", &["podium-link"]),
    ("podium-store", &["podium-types"]),
    ("podium-pod-lifecycle", &["podium-types"]),
    ("podium-replicated-volumes", &["podium-types"]),
    ("podium-volume-sim", &["podium-replicated-volumes", "podium-types"]),
    ("podium-network-policy", &["podium-types"]),
    ("podium-network-policy-rules", &["podium-dataplane", "podium-network-policy"]),
    ("podium-diagnostics", &["podium-network-policy", "podium-types"]),
    ("podium-bootstrap", &["podium-store", "podium-types"]),
    ("podium-controllers", &["podium-pod-lifecycle", "podium-network-policy", "podium-types"]),
    (
        "podium-api",
        &[
            "podium-limits",
            "podium-store",
            "podium-telemetry",
            "podium-tls",
            "podium-types",
            "podium-diagnostics",
        ],
    ),
    ("podium-cel", &["podium-api", "podium-types"]),
    ("podium-leader", &["podium-api", "podium-controllers", "podium-store", "podium-types"]),
    ("podium-peer", &["podium-bootstrap", "podium-limits", "podium-store"]),
    (
        "podium-uplink",
        &[
            "podium-api",
            "podium-controllers",
            "podium-bootstrap",
            "podium-peer",
            "podium-store",
            "podium-types",
        ],
    ),
    (
        "podium-agent",
        &[
            "podium-dataplane",
            "podium-images",
            "podium-pod-lifecycle",
            "podium-shim-protocol",
            "podium-telemetry",
            "podium-tls",
            "podium-types",
        ],
    ),
    (
        "podium-node",
        &[
            "podium-agent",
            "podium-announce",
            "podium-api",
            "podium-backup",
            "podium-cel",
            "podium-controllers",
            "podium-dataplane",
            "podium-disks",
            "podium-dns",
            "podium-network-policy-rules",
            "podium-bootstrap",
            "podium-gateway",
            "podium-images",
            "podium-init",
            "podium-leader",
            "podium-limits",
            "podium-link",
            "podium-peer",
            "podium-pod-lifecycle",
            "podium-network-policy",
            "podium-replicated-volumes",
            "podium-gateway-routes",
            "podium-exporter",
            "podium-store",
            "podium-telemetry",
            "podium-tls",
            "podium-types",
            "podium-uplink",
        ],
    ),
    (
        "podium-sim",
        &[
            "podium-api",
            "podium-controllers",
            "podium-bootstrap",
            "podium-leader",
            "podium-pod-lifecycle",
            "podium-store",
            "podium-types",
            "podium-volume-sim",
        ],
    ),
    (
        "podium-scale",
        &[
            "podium-api",
            "podium-controllers",
            "podium-bootstrap",
            "podium-init",
            "podium-leader",
            "podium-peer",
            "podium-store",
            "podium-types",
            "podium-uplink",
        ],
    ),
    ("podium-image", &["podium-init"]),
    ("podium-qemu-tests", &["podium-image", "podium-init", "podium-switch"]),
    (
        "podium",
        &[
            "podium-backup",
            "podium-image",
            "podium-images",
            "podium-init",
            "podium-peer",
            "podium-qemu-tests",
            "podium-tls",
            "podium-types",
            "podium-diagnostics",
        ],
    ),
];

/// Everything else is synchronous.
const MAY_USE_TOKIO: &[&str] = &[
    "podium",
    "podium-agent",
    "podium-announce",
    "podium-api",
    "podium-backup",
    "podium-cel",
    "podium-dataplane",
    "podium-dns",
    "podium-gateway",
    "podium-images",
    "podium-node",
    "podium-peer",
    "podium-qemu-tests",
    "podium-scale",
    "podium-exporter",
    "podium-store",
    "podium-uplink",
];

/// Past this, a file has two things in it.
const LINES_MAX: usize = 700;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the workspace")
}

/// What each crate of ours needs to be built, by name.
fn dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .expect("run cargo metadata");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo's answer");
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let packages = metadata["packages"].as_array().expect("packages");
    let needs = |package: &Value| {
        let all = package["dependencies"].as_array().expect("dependencies");
        all.iter().filter(|it| it["kind"] != "dev").map(|it| text(&it["name"])).collect()
    };
    packages.iter().map(|package| (text(&package["name"]), needs(package))).collect()
}

fn sources() -> Vec<PathBuf> {
    let listed = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.rs"])
        .current_dir(root())
        .output()
        .expect("run git");
    let names = String::from_utf8(listed.stdout).expect("names");
    // What stands under third_party has another house's rules.
    let ours = |name: &&str| !name.is_empty() && !name.starts_with("third_party/");
    let files = names.split('\0').filter(ours).map(|name| root().join(name));
    files.filter(|file| file.exists()).collect()
}

#[test]
fn crates_use_only_what_they_may() {
    let allowed: BTreeMap<_, _> = EDGES.iter().copied().collect();
    let all = dependencies();
    assert_eq!(
        all.keys().map(String::as_str).collect::<BTreeSet<_>>(),
        allowed.keys().copied().collect::<BTreeSet<_>>(),
        "every crate of the workspace has a row"
    );
    for (name, needs) in &all {
        let ours = needs.iter().filter(|need| all.contains_key(*need));
        let wrong: Vec<_> =
            ours.filter(|need| !allowed[name.as_str()].contains(&need.as_str())).collect();
        assert!(wrong.is_empty(), "{name} must not use {wrong:?}");
    }
}

#[test]
fn only_those_that_may_use_tokio_do() {
    for (name, needs) in dependencies() {
        let uses = needs.iter().any(|need| need.starts_with("tokio"));
        assert!(!uses || MAY_USE_TOKIO.contains(&name.as_str()), "{name} must not use tokio");
    }
}

#[test]
fn files_say_what_they_are_and_hold_one_thing() {
    let mut wrong = Vec::new();
    for file in sources() {
        let text = std::fs::read_to_string(&file).expect("a source file");
        let name = file.strip_prefix(root()).expect("inside").display().to_string();
        if name.ends_with("/mod.rs") {
            wrong.push(format!("{name}: a module is foo.rs with foo/, never mod.rs"));
        }
        if text.lines().count() > LINES_MAX {
            wrong.push(format!("{name}: more than {LINES_MAX} lines"));
        }
        let is_test = name.contains("/tests/") || name.ends_with("tests.rs");
        if !is_test && !text.starts_with("//!") {
            wrong.push(format!("{name}: does not begin with its job (//!)"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// `docs/security.md` names the tests that show it.
#[test]
fn every_attack_has_its_tests_or_an_issue() {
    let page = std::fs::read_to_string(root().join("docs/security.md")).expect("the page");
    let rows = page.lines().skip_while(|line| *line != "| attack | tests |").skip(2);
    let all: Vec<String> =
        sources().iter().map(|file| std::fs::read_to_string(file).expect("a source")).collect();
    let exists = |name: &str| {
        let function = format!("fn {name}(");
        all.iter().any(|text| text.contains(&function))
    };
    let mut attacks = 0;
    for row in rows.take_while(|line| line.starts_with('|')) {
        let tests = row.rsplit('|').nth(1).expect("two columns").trim();
        let mut names = tests.split(", ").map(|name| name.trim_matches('`'));
        assert!(tests.starts_with("not yet: ") || names.all(exists), "{row}");
        attacks += 1;
    }
    assert!(attacks > 0, "no table of attacks");
}

/// What Kubernetes 1.36 names as conformance.
const BEHAVIOURS: usize = 446;

/// `docs/conformance.md` says of each behaviour which tests show it, which kind it waits for, or which words of `docs/not-yet.md` say why not.
#[test]
fn every_behaviour_has_its_tests_or_what_it_waits_for() {
    let read = |path: &Path| std::fs::read_to_string(path).expect("a file");
    let page = read(&root().join("docs/conformance.md"));
    let not_yet = read(&root().join("docs/not-yet.md"));
    let all: Vec<(PathBuf, String)> =
        sources().into_iter().map(|file| (file.clone(), read(&file))).collect();
    let functions: BTreeSet<&str> = all
        .iter()
        .flat_map(|(_, text)| text.split("fn ").skip(1))
        .filter_map(|rest| rest.split_once('(').map(|(name, _)| name))
        .collect();
    let kinds =
        all.iter().filter(|(file, _)| file.starts_with(root().join("orchestrator/api/types")));
    let kinds: Vec<&str> = kinds.map(|(_, text)| text.as_str()).collect();
    let is_served = |resource: &str| {
        // `GroupResource::new("apps", "deployments")`
        let named = format!(", \"{resource}\");");
        kinds.iter().any(|text| text.contains(&named))
    };
    let (mut area, mut rows, mut wrong) = ("", BTreeSet::new(), Vec::new());
    let (mut shown, mut kindless, mut later) = (0, 0, 0);
    for line in page.lines() {
        area = line.strip_prefix("## ").unwrap_or(area);
        let cells = line.strip_prefix("| ").and_then(|row| row.strip_suffix(" |"));
        let Some((behaviour, shown_by)) = cells.and_then(|cells| cells.rsplit_once(" | ")) else {
            continue;
        };
        if behaviour == "behaviour" {
            continue;
        }
        let is_true = if let Some(words) = shown_by.strip_prefix("not yet: ") {
            later += 1;
            not_yet.contains(words)
        } else if let Some(kind) = shown_by.strip_prefix("no ") {
            kindless += 1;
            !is_served(kind.trim_matches('`'))
        } else {
            shown += 1;
            shown_by.split(", ").all(|name| functions.contains(name.trim_matches('`')))
        };
        if !is_true || !rows.insert((area, behaviour)) {
            wrong.push(line);
        }
    }
    assert!(wrong.is_empty(), "not true any more, or said twice:\n{}", wrong.join("\n"));
    assert_eq!(rows.len(), BEHAVIOURS);
    assert!(is_served("pods"), "kinds are named in another way");
    let sum = format!(
        "**{shown} are shown, {kindless} wait for a kind that is not served, and {later} for"
    );
    assert!(page.contains(&sum), "the sum is: {sum}");
}

#[test]
fn nothing_is_left_for_later_or_skipped() {
    // Written apart, so that this file does not name them.
    let forbidden = ["#[ign", "to", "unimpl"].map(str::to_owned);
    let endings = ["ore", "do!(", "emented!("];
    let needles: Vec<String> =
        forbidden.iter().zip(endings).map(|(start, end)| format!("{start}{end}")).collect();
    let mut wrong = Vec::new();
    for file in sources() {
        let text = std::fs::read_to_string(&file).expect("a source file");
        wrong.extend(
            needles
                .iter()
                .filter(|it| text.contains(*it))
                .map(|it| format!("{}: {it}", file.display())),
        );
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
