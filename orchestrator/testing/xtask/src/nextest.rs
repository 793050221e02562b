//! Builds test executables as the user, and runs them with cargo-nextest.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::privileges::Privileges;
use crate::{process, workspace};

/// Test executables that other tests run in a VM, by nextest's binary ID, and the variables that name them.
const VM_EXECUTABLES: [(&str, &str); 2] = [
    ("podium-dataplane::kernel", "PODIUM_DATAPLANE_TESTS"),
    ("podium-disks::mirror", "PODIUM_MIRROR_TESTS"),
];

/// Runs the tests of the space-separated crates and binary IDs, or all tests.
pub(crate) fn run(
    names: Option<&str>,
    privileges: Privileges,
    arguments: &[&str],
) -> anyhow::Result<()> {
    let metadata = workspace::read_metadata()?;
    let selection = match names {
        Some(names) => workspace::select_tests(&metadata, names)?,
        None => vec!["--workspace".to_owned(), "--tests".to_owned()],
    };
    let mut list = Command::new("cargo-nextest");
    list.args([
        "nextest",
        "list",
        "--locked",
        "--list-type=binaries-only",
        "--message-format=json",
    ]);
    let binaries: Value = serde_json::from_str(&process::capture(list.args(selection))?)?;

    let directory = tempfile::tempdir()?;
    let mut nextest = Command::new("cargo-nextest");
    nextest.args(["nextest", "run", "--no-fail-fast"]);
    for (option, contents) in [("cargo-metadata", &metadata), ("binaries-metadata", &binaries)] {
        let file = directory.path().join(option);
        fs::write(&file, contents.to_string())?;
        nextest.arg(format!("--{option}")).arg(file);
    }
    for (binary_id, variable) in VM_EXECUTABLES {
        if let Some(path) = binaries["rust-binaries"][binary_id]["binary-path"].as_str() {
            nextest.env(variable, path);
        }
    }
    privileges.run(nextest.args(arguments))
}
