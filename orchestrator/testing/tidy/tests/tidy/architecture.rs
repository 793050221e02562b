//! Source file conventions, and the test names that the documentation cites.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Longer files should be split.
const LINES_MAX: usize = 700;

fn root() -> PathBuf {
    podium_tidy::project().canonicalize().expect("the workspace")
}

fn sources() -> Vec<PathBuf> {
    let root = root();
    podium_tidy::files("*.rs")
        .expect("list the sources")
        .iter()
        .map(|file| root.join(file))
        .collect()
}

#[test]
fn source_files_have_headers_and_bounded_length() {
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

/// Checks that the tests cited in `docs/concepts/security.md` exist.
#[test]
fn security_page_cites_existing_tests() {
    let page = std::fs::read_to_string(root().join("docs/concepts/security.md")).expect("the page");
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

/// The number of conformance tests in Kubernetes 1.36.
const BEHAVIOURS: usize = 446;

/// Checks that each row of `docs/reference/conformance.md` cites existing tests, an unserved kind, or text in `docs/reference/limitations.md`.
#[test]
fn conformance_page_cites_existing_tests_or_limitations() {
    let read = |path: &Path| std::fs::read_to_string(path).expect("a file");
    let page = read(&root().join("docs/reference/conformance.md"));
    let not_yet = read(&root().join("docs/reference/limitations.md"));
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
fn sources_have_no_skipped_tests_or_placeholders() {
    // Split, so that this file does not match itself.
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
