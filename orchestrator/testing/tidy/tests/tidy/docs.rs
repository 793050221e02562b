//! Static documentation checks. The CLI's tests parse the documented commands, and `make suite ONLY=docs` runs them.

use std::path::{Path, PathBuf};

use podium_tidy::markdown::{self, DocPage, LIBVIRT_GUIDE};
use podium_tidy::project;
use podium_tidy::steps::{self, Step};

/// Commands that runnable blocks may use, because every test host has them.
const PROGRAMS: [&str; 11] =
    ["cat", "cp", "curl", "export", "kubectl", "ls", "mkdir", "podium", "sed", "tar", "umask"];
/// Additional commands of the libvirt guide.
const LIBVIRT_PROGRAMS: [&str; 2] = ["for", "sudo"];

/// Resolves a link to an existing file, if any, and its anchor.
fn target<'a>(page: &DocPage, link: &'a str) -> (Option<PathBuf>, Option<&'a str>) {
    let (file, anchor) = link.split_once('#').map_or((link, None), |(file, it)| (file, Some(it)));
    let own = project().join(&page.path);
    let path = if file.is_empty() { own } else { own.with_file_name("").join(file) };
    (path.canonicalize().ok(), anchor)
}

fn leads_somewhere(page: &DocPage, link: &str, all: &[DocPage]) -> bool {
    match target(page, link) {
        (None, _) => link.contains("://") || link.starts_with("mailto:"),
        (Some(_), None) => true,
        (file, Some(anchor)) => all
            .iter()
            .any(|it| it.anchors.iter().any(|has| has == anchor) && target(it, "").0 == file),
    }
}

#[test]
fn documentation_links_resolve() {
    let all = markdown::all().expect("the pages");
    let mut wrong = Vec::new();
    for page in &all {
        let dead = page.links.iter().filter(|link| !leads_somewhere(page, link, &all));
        wrong.extend(dead.map(|link| format!("{}: {link}", page.path.display())));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let page = DocPage::read(
        Path::new("docs/a.md"),
        "[1](../CHANGELOG.md#changelog) [2](../CHANGELOG.md#none) ![3](b.png)",
    );
    let found: Vec<_> = page.links.iter().map(|it| leads_somewhere(&page, it, &all)).collect();
    assert_eq!(found, [true, false, false]);
}

#[test]
fn every_page_is_in_the_index() {
    let all = markdown::all().expect("the pages");
    let index = all.iter().find(|it| it.path == Path::new("docs/SUMMARY.md")).expect("the index");
    let named: Vec<_> = index.links.iter().map(|link| target(index, link).0).collect();
    let paths = all.iter().filter(|it| !named.contains(&target(it, "").0)).map(|it| &it.path);
    let missing: Vec<_> = paths
        .filter(|it| it.starts_with("docs") && !it.starts_with("docs/internals/decisions"))
        .filter(|it| **it != index.path)
        .collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md does not list {missing:?}");
}

#[test]
fn code_blocks_in_guides_are_runnable_or_marked_as_not_run() {
    let all = markdown::all().expect("the pages");
    let (mut run, mut wrong) = (0, Vec::new());
    for page in all.iter().filter(|page| page.is_guide) {
        let name = page.path.display();
        for block in &page.blocks {
            match block.language.as_str() {
                "yaml" | "text" | "dockerfile" => continue,
                "powershell" if steps::why_not_run(&block.text).is_some() => continue,
                "sh" => {}
                other => wrong.push(format!("{name}: a block of {other:?}; commands are `sh`")),
            }
            let steps = steps::of(&block.text).unwrap_or_else(|error| panic!("{name}: {error}"));
            for step in steps.iter().filter(|_| steps::why_not_run(&block.text).is_none()) {
                run += 1;
                let outside_subshell = step.command.trim_start_matches('(');
                let program = outside_subshell.split(' ').next().unwrap_or_default();
                let is_libvirt =
                    page.path == Path::new(LIBVIRT_GUIDE) && LIBVIRT_PROGRAMS.contains(&program);
                if !PROGRAMS.contains(&program) && !is_libvirt {
                    wrong.push(format!("{name}: nobody can run {:?}", step.command));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(run > 0, "no page has a command");
}

/// The CLI also runs on macOS, whose tools lack these options or give them another meaning.
#[test]
fn manual_uses_no_gnu_only_options() {
    let gnu_only = ["base64 -w", "date -d", "grep -P", "sed -i ", "stat -c", "tar --sparse"];
    let mut wrong = Vec::new();
    for page in markdown::all().expect("the pages") {
        if !page.path.starts_with("docs") || page.path.starts_with("docs/internals") {
            continue;
        }
        for block in page.blocks.iter().filter(|block| block.language == "sh") {
            let used = gnu_only.iter().filter(|command| block.text.contains(*command));
            wrong.extend(used.map(|command| format!("{}: {command}", page.path.display())));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Expands braces: `a/{b,c}.rs` becomes `a/b.rs` and `a/c.rs`.
fn expanded(path: &str) -> Vec<String> {
    let parts = path.split_once('{').and_then(|(start, it)| Some((start, it.split_once('}')?)));
    let Some((start, (words, end))) = parts else { return vec![path.to_owned()] };
    words.split(',').flat_map(|word| expanded(&format!("{start}{word}{end}"))).collect()
}

#[test]
fn architecture_page_paths_exist() {
    let all = markdown::all().expect("the pages");
    let map = all.iter().find(|it| it.path == Path::new("ARCHITECTURE.md")).expect("the map");
    let is_from_the_top = |span: &&String| {
        let top = span.split_once('/').map(|(top, _)| top).filter(|top| !top.is_empty());
        top.is_some_and(|top| project().join(top).is_dir()) && !span.contains(['<', '*', ' '])
    };
    let named: Vec<_> =
        map.spans.iter().filter(is_from_the_top).flat_map(|it| expanded(it)).collect();
    let is_there = |path: &str| project().join(path).exists();
    let gone: Vec<_> =
        named.iter().filter(|it| !is_there(it) && !is_there(&format!("{it}.rs"))).collect();
    assert!(gone.is_empty(), "{gone:#?}");
    assert!(named.len() > 10, "the map names its files in another way");
}

#[test]
fn expected_output_must_match_whole_line() {
    let keeps = |promise: &str, printed| {
        Step { prints: vec![promise.to_owned()], ..Step::default() }.judge(true, printed).is_ok()
    };
    assert!(keeps("web-… 1/1 Running …", "NAME READY\nweb-é1   1/1   Running   0\n"));
    assert!(keeps("…a…", "a"));
    assert!(!keeps("no", "not found"));
    assert!(!keeps("n3 Ready …", "n3 NotReady 2m\nn2 Ready 2m"));
}
