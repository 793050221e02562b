//! Source file conventions, and the test names that the documentation cites.

use std::collections::BTreeSet;
use std::path::PathBuf;

/// The maximum number of lines in a source file. Longer files should be split.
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

#[test]
fn architecture_page_lists_the_modules_with_unsafe_code() {
    let page = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the page");
    let (_, section) = page.split_once("## Unsafe code").expect("the section");
    let patterns = section.lines().filter_map(|line| line.strip_prefix("- `")?.strip_suffix('`'));
    let listed: BTreeSet<PathBuf> =
        patterns.flat_map(expand_braces).map(|path| root().join(path)).collect();
    let allows_unsafe = |file: &PathBuf| {
        let text = std::fs::read_to_string(file).expect("a source file");
        let mut attributes = text.lines().filter(|line| line.trim_start().starts_with('#'));
        attributes.any(|attribute| attribute.contains("unsafe_code"))
    };
    let allowed: BTreeSet<PathBuf> = sources().into_iter().filter(allows_unsafe).collect();
    let differences: Vec<&PathBuf> = listed.symmetric_difference(&allowed).collect();
    assert!(differences.is_empty(), "correct \"Unsafe code\" in ARCHITECTURE.md: {differences:?}");
}

/// Expands `a/{b,c}.rs` as a shell does.
fn expand_braces(pattern: &str) -> Vec<String> {
    let Some((prefix, rest)) = pattern.split_once('{') else { return vec![pattern.to_owned()] };
    let (names, suffix) = rest.split_once('}').expect("a closing brace");
    names.split(',').map(|name| format!("{prefix}{name}{suffix}")).collect()
}

/// Checks that the tests cited in `docs/internals/security-tests.md` exist.
#[test]
fn security_page_cites_existing_tests() {
    let page =
        std::fs::read_to_string(root().join("docs/internals/security-tests.md")).expect("the page");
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
