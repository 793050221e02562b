//! Crate layering: the workspace's dependency graph is checked against `dependencies.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Crates under these directories are never shipped.
const TEST_DIRECTORIES: [&str; 2] = ["orchestrator/testing", "qemu-tests"];

struct Crate {
    is_for_tests: bool,
    /// The crate's dependencies on workspace crates and `tokio`, excluding dev-dependencies.
    dependencies: BTreeSet<String>,
}

/// The crates of the workspace, named as in `dependencies.txt`.
fn workspace() -> BTreeMap<String, Crate> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(podium_tidy::project())
        .output()
        .expect("run cargo metadata");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("parse cargo metadata");
    let root = Path::new(metadata["workspace_root"].as_str().expect("workspace_root"));
    let parse = |package: &Value| {
        let manifest = Path::new(package["manifest_path"].as_str().expect("manifest_path"));
        let all = package["dependencies"].as_array().expect("dependencies").iter();
        let parsed = Crate {
            is_for_tests: TEST_DIRECTORIES.iter().any(|it| manifest.starts_with(root.join(it))),
            dependencies: all.filter(|it| it["kind"] != "dev").filter_map(short_name).collect(),
        };
        (short_name(package).expect("crate names start with podium"), parsed)
    };
    metadata["packages"].as_array().expect("packages").iter().map(parse).collect()
}

fn short_name(package: &Value) -> Option<String> {
    match package["name"].as_str()? {
        "podium" => Some("podium".to_owned()),
        name if name.starts_with("tokio") => Some("tokio".to_owned()),
        name => name.strip_prefix("podium-").map(str::to_owned),
    }
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let lines = include_str!("../../dependencies.txt").lines();
    let mut allowed: BTreeMap<_, _> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| line.split_once(':').expect("each line is `crate: dependency ...`"))
        .collect();
    let mut errors = Vec::new();
    for (name, Crate { mut dependencies, .. }) in workspace() {
        let Some(line) = allowed.remove(name.as_str()) else {
            errors
                .push(format!("missing line: {name}: {}", Vec::from_iter(dependencies).join(" ")));
            continue;
        };
        dependencies.retain(|it| !line.split_whitespace().any(|word| word == it));
        errors.extend(dependencies.iter().map(|it| format!("{name} must not depend on {it}")));
    }
    errors.extend(allowed.keys().map(|name| format!("{name} is not in the workspace")));
    assert!(errors.is_empty(), "dependencies.txt:\n{}", errors.join("\n"));
}

#[test]
fn product_crates_do_not_depend_on_test_crates() {
    let crates = workspace();
    assert!(crates["qemu-tests"].is_for_tests && crates["sim"].is_for_tests);
    for (name, product) in crates.iter().filter(|(_, it)| !it.is_for_tests) {
        for dependency in &product.dependencies {
            let is_for_tests = crates.get(dependency).is_some_and(|it| it.is_for_tests);
            assert!(!is_for_tests, "{name} depends on the test crate {dependency}");
        }
    }
}

/// Otherwise each edit of the proxy would rebuild the API server and all its dependents.
#[test]
fn api_server_does_not_depend_on_the_proxy() {
    let crates = workspace();
    let mut reached = BTreeSet::new();
    let mut pending = vec!["api"];
    while let Some(name) = pending.pop() {
        let Some(member) = crates.get(name) else { continue };
        assert!(
            !member.dependencies.contains("gateway"),
            "the API server depends on the proxy through {name}; use gateway-table"
        );
        let dependencies = member.dependencies.iter().map(String::as_str);
        pending.extend(dependencies.filter(|dependency| reached.insert(*dependency)));
    }
    assert!(reached.contains("gateway-table"));
}
