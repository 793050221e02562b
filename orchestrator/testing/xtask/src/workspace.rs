//! Cargo arguments that build one crate's tests with the artifacts of `make test`.
//!
//! Cargo unifies features across the selected packages, so `--package` alone would rebuild dependencies with fewer features. `--workspace`
//! has the right features, but `--lib` then builds the unit tests of every crate. The selection therefore adds only the packages without a
//! library. This crate is one of them, and its dev-dependencies enable the remaining features.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::bail;
use serde_json::Value;

use crate::process;

pub(crate) fn read_metadata() -> anyhow::Result<Value> {
    let arguments = ["metadata", "--format-version=1", "--no-deps", "--locked"];
    Ok(serde_json::from_str(&process::capture(Command::new("cargo").args(arguments))?)?)
}

/// Returns the arguments that select the tests of the space-separated `names`. Each is `PACKAGE` or `PACKAGE::TEST`.
pub(crate) fn select_tests(metadata: &Value, names: &str) -> anyhow::Result<Vec<String>> {
    let mut arguments = Vec::new();
    for name in names.trim().split(' ') {
        let selection = match name.split_once("::") {
            Some((package, test)) => vec![format!("--test={test}"), format!("--package={package}")],
            None => select_package(metadata, name)?,
        };
        arguments.extend(selection);
    }
    arguments.extend(select_packages_without_library(metadata));
    // Cargo refuses a second `--lib`.
    let mut seen = BTreeSet::new();
    arguments.retain(|argument| seen.insert(argument.clone()));
    Ok(arguments)
}

fn select_package(metadata: &Value, name: &str) -> anyhow::Result<Vec<String>> {
    let Some(package) = iterate(&metadata["packages"]).find(|package| package["name"] == name)
    else {
        let names: Vec<&str> =
            iterate(&metadata["packages"]).filter_map(|package| package["name"].as_str()).collect();
        bail!("CRATE: no crate is named {name:?}. The crates are {}", names.join(", "));
    };
    let tested = iterate(&package["targets"]).filter(|target| target["test"] == true);
    let mut arguments: Vec<String> = tested.filter_map(select_target).collect();
    if arguments.is_empty() {
        bail!("CRATE: {name} has no tests");
    }
    arguments.push(format!("--package={name}"));
    Ok(arguments)
}

fn select_target(target: &Value) -> Option<String> {
    match target["kind"][0].as_str()? {
        "lib" => Some("--lib".to_owned()),
        kind => Some(format!("--{kind}={}", target["name"].as_str()?)),
    }
}

fn select_packages_without_library(metadata: &Value) -> Vec<String> {
    iterate(&metadata["packages"])
        .filter(|package| iterate(&package["targets"]).all(|target| target["kind"][0] != "lib"))
        .filter_map(|package| Some(format!("--package={}", package["name"].as_str()?)))
        .collect()
}

fn iterate(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists the crates that have features enabled, with those features.
    fn resolve_features(selection: &[String]) -> BTreeSet<String> {
        let mut tree = Command::new("cargo");
        tree.args(["tree", "--frozen", "--prefix=none", "--format={p} [{f}]"]).args(selection);
        let output = process::capture(&mut tree).unwrap();
        let lines = output.lines().map(|line| line.trim_end_matches(" (*)"));
        lines.filter(|line| !line.ends_with("[]")).map(str::to_owned).collect()
    }

    #[test]
    fn one_crate_builds_with_the_features_of_the_workspace() {
        let selected =
            resolve_features(&select_packages_without_library(&read_metadata().unwrap()));
        let workspace = resolve_features(&["--workspace".to_owned()]);
        let missing: Vec<_> = workspace.difference(&selected).collect();
        assert!(
            missing.is_empty(),
            "add dev-dependencies to podium-xtask that enable {missing:#?}"
        );
    }

    #[test]
    fn selection_has_the_unit_and_integration_tests_of_a_known_crate() {
        let metadata = read_metadata().unwrap();
        let arguments = select_tests(&metadata, "podium-controllers").unwrap();
        assert_eq!(arguments[..3], ["--lib", "--test=control", "--package=podium-controllers"]);
        assert!(select_tests(&metadata, "podium-controller").is_err());
    }

    #[test]
    fn selection_has_tests_of_other_crates_and_no_repeated_option() {
        let metadata = read_metadata().unwrap();
        let names = "podium-gateway-table podium-volume-sim podium-gateway::routing";
        let expected = "--lib --package=podium-gateway-table --package=podium-volume-sim --test=routing --package=podium-gateway";
        assert_eq!(select_tests(&metadata, names).unwrap()[..5].join(" "), expected);
    }
}
