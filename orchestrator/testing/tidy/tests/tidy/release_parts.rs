//! The parts of `make test-release` select every end-to-end test module, and the workflow runs every part.

mod filter;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use podium_tidy::project;

const TEST_DIRECTORY: &str = "qemu-tests/tests/vm";
const WORKFLOW: &str = ".github/workflows/test-release.yaml";

/// Returns the commands that make would run.
fn dry_run(arguments: &[String]) -> String {
    let mut make = Command::new("make");
    make.arg("--dry-run").args(arguments).current_dir(project());
    // The make that runs this test exports its own options and variables.
    for variable in ["MAKEFLAGS", "ONLY", "PARTS"] {
        make.env_remove(variable);
    }
    let output = make.output().expect("run make");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8")
}

fn list_parts() -> Vec<String> {
    let commands = dry_run(&["test-release".to_owned()]);
    let (_, after) = commands.split_once("for part in ").expect("the loop over the parts");
    let (parts, _) = after.split_once(';').expect("the end of the list");
    parts.split_whitespace().map(str::to_owned).collect()
}

/// Lists the modules of a file that define tests. It relies on rustfmt's indentation.
fn list_test_modules(file_module: &str, source: &str) -> BTreeSet<String> {
    let mut path = vec![file_module];
    let mut modules = BTreeSet::new();
    for line in source.lines() {
        let statement = line.trim_start();
        let depth = (line.len() - statement.len()) / 4 + 1;
        let declaration = statement.split_once("mod ").filter(|_| !statement.starts_with("//"));
        if let Some(name) = declaration.and_then(|(_, rest)| rest.strip_suffix(" {")) {
            path.push(name);
        } else if statement == "}" {
            path.truncate(depth);
        } else if statement == "#[test]" || (statement.ends_with("! {") && depth == path.len()) {
            // A macro in the place of an item may define tests.
            modules.insert(path.join("::"));
        }
    }
    modules
}

fn list_end_to_end_modules() -> BTreeSet<String> {
    let mut modules = BTreeSet::new();
    for file in podium_tidy::files(&format!("{TEST_DIRECTORY}/*.rs")).expect("list the sources") {
        let source = fs::read_to_string(project().join(&file)).expect("a source file");
        let relative = file.strip_prefix(TEST_DIRECTORY).expect("a test file").with_extension("");
        let file_module = relative.display().to_string().replace('/', "::");
        modules.extend(list_test_modules(&file_module, &source));
    }
    modules
}

#[test]
fn every_end_to_end_module_is_in_a_part() {
    let targets: Vec<String> = list_parts().iter().map(|part| format!("part-{part}")).collect();
    let commands = dry_run(&targets);
    let quoted = commands.split(" -E '").skip(1);
    let filters: Vec<_> =
        quoted.filter_map(|rest| rest.split('\'').next()).map(filter::parse).collect();
    let is_selected =
        |module: &str| filters.iter().any(|selects| selects(&format!("{module}::test")));

    let mut modules = list_end_to_end_modules();
    assert!(modules.contains("smoke") && modules.contains("installer::long"), "{modules:?}");
    assert!(!is_selected("suites::without_a_part"));
    modules.retain(|module| !is_selected(module));
    assert!(modules.is_empty(), "no part in scripts/tests.mk runs {modules:?}");
}

#[test]
fn workflow_lists_every_part() {
    let workflow = fs::read_to_string(project().join(WORKFLOW)).expect("the workflow");
    let matrix = workflow.lines().map(str::trim).skip_while(|line| *line != "part:").skip(1);
    let listed: Vec<&str> = matrix.map_while(|line| line.strip_prefix("- ")).collect();
    assert_eq!(listed, list_parts(), "{WORKFLOW} must list RELEASE_PARTS of scripts/tests.mk");
}

#[test]
fn scan_finds_nested_test_modules() {
    let source =
        "mod native {\n    fn run() {\n    }\n    mod long {\n        #[test]\n    }\n}\n#[test]\n";
    assert_eq!(Vec::from_iter(list_test_modules("boot", source)), ["boot", "boot::native::long"]);
}
