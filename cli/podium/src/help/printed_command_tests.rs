//! Checks that the `podium` commands in the product's messages use current subcommands and flags.

use std::path::PathBuf;

use clap::{Arg, Command};

use super::command;

#[test]
fn messages_name_only_visible_commands_and_flags() {
    let mut root = command();
    root.build();
    let mut count = 0;
    let mut problems = Vec::new();
    for path in list_shipped_sources() {
        let source =
            std::fs::read_to_string(podium_tidy::project().join(&path)).expect("a source file");
        for printed in list_printed_commands(&source) {
            count += 1;
            if let Some(word) = find_unknown_word(&root, &printed) {
                problems.push(format!("{}: `podium {printed}`: {word}", path.display()));
            }
        }
    }
    println!("{count} printed commands were checked");
    assert!(count > 100, "only {count} commands were found");
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn old_spellings_and_typos_are_found() {
    let mut root = command();
    root.build();
    for (printed, expected) in [
        ("machine reboot {name} --drain", None),
        ("machine {verb} --anything", None),
        ("machine rebot n1", Some("rebot")),
        ("machine reset n1 --all", Some("--all")),
        ("page", Some("page")),
    ] {
        assert_eq!(find_unknown_word(&root, printed), expected, "{printed}");
    }
}

fn list_shipped_sources() -> Vec<PathBuf> {
    let mut paths = podium_tidy::files("*.rs").expect("the project's files");
    let project = podium_tidy::project();
    paths.retain(|path| {
        let relative = path.strip_prefix(&project).unwrap_or(path);
        !relative.starts_with("third_party") && !relative.to_string_lossy().contains("test")
    });
    paths
}

/// Returns the arguments of each command in backticks, outside comments and tests.
fn list_printed_commands(source: &str) -> Vec<String> {
    let (shipped, _tests) = source.split_once("#[cfg(test)]\nmod tests {").unwrap_or((source, ""));
    let lines = shipped.lines().map(str::trim_start).filter(|line| !line.starts_with("//"));
    let joined = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "");
    let commands = joined.split("`podium ").skip(1);
    commands.filter_map(|rest| rest.split(['`', '"']).next()).map(str::to_owned).collect()
}

/// Returns the first subcommand or long flag that the help does not list. Placeholders are not checked.
fn find_unknown_word<'a>(root: &Command, printed: &'a str) -> Option<&'a str> {
    let mut current = root;
    for word in printed.split_whitespace().take_while(|word| *word != "--") {
        let is_placeholder = word.starts_with(|letter: char| !letter.is_ascii_lowercase());
        let literal = word.split(['{', '=']).next().unwrap_or_default();
        if let Some(name) = literal.strip_prefix("--") {
            let is_named = |flag: &Arg| !flag.is_hide_set() && flag.get_long() == Some(name);
            if !name.is_empty() && !current.get_arguments().any(is_named) {
                return Some(word);
            }
        } else if let Some(next) =
            current.get_subcommands().find(|it| !it.is_hide_set() && it.get_name() == literal)
        {
            current = next;
        } else if current.has_subcommands() && current.get_positionals().next().is_none() {
            return (!is_placeholder).then_some(word);
        }
    }
    None
}
