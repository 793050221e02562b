//! Help tests, and the generator of `docs/reference/cli.md`.

use super::*;
use crate::connect::HEADING;
use crate::surface::{UPDATE_COMMAND, is_updating, repository};

/// A command and its visible descendants by path.
pub(super) fn descendants<'a>(parent: &str, command: &'a Command) -> Vec<(String, &'a Command)> {
    if command.is_hide_set() {
        return Vec::new();
    }
    let path = format!("{parent} {}", command.get_name()).trim_start().to_owned();
    let mut all = vec![(path.clone(), command)];
    all.extend(command.get_subcommands().flat_map(|it| descendants(&path, it)));
    all
}

#[test]
fn every_command_is_in_one_group() {
    let root = command();
    let visible = root.get_subcommands().filter(|it| !it.is_hide_set());
    let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
    let mut grouped = GROUPS.map(|(_, names)| names).concat();
    visible.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, visible, "update GROUPS in help.rs");
}

#[test]
fn every_command_has_an_example_that_parses() {
    for (path, command) in command().get_subcommands().flat_map(|it| descendants("podium", it)) {
        assert!(command.get_after_help().is_some(), "add `{path}` to help/examples.txt");
    }
    for line in EXAMPLES.lines() {
        let parsed = <Arguments as clap::Parser>::try_parse_from(line.split(' '));
        parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn typos_never_suggest_a_destructive_command() {
    let message = |line: &str| parse(line.split(' ')).expect_err("a typo").to_string();
    for typo in
        ["rest", "resize", "reboot", "restart", "exec", "remove", "cluster recove", "machine remov"]
    {
        let message = message(&format!("podium {typo}"));
        // The first line repeats what was typed.
        let (_, message) = message.split_once('\n').expect("several lines");
        let is_suggested = |name: &&str| message.contains(&format!("{name}'"));
        assert!(!NEVER_SUGGESTED.iter().any(is_suggested), "{message}");
    }
    assert!(message("podium stauts").contains("'status'"));
    assert!(message("podium reboot").contains("'podium machine reboot'"));
    assert!(!message("podium machine rest").contains("reset"));
    let root = command();
    let nouns = ["cluster", "machine"].map(|name| root.find_subcommand(name).expect("a command"));
    let commands = nouns.into_iter().chain([&root]).flat_map(Command::get_subcommands);
    for command in commands.filter(|command| !command.is_hide_set()) {
        let warns = command.get_about().unwrap_or_default().to_string().starts_with("Destructive");
        assert_eq!(warns, NEVER_SUGGESTED.contains(&command.get_name()), "{command}");
    }
}

#[test]
fn reference_page_is_current() {
    let (path, page) = (repository().join("docs/reference/cli.md"), reference());
    if is_updating() {
        std::fs::create_dir_all(path.with_file_name("")).expect("the directory is writable");
        std::fs::write(&path, &page).expect("the page is writable");
    }
    let stored = std::fs::read_to_string(path).unwrap_or_default();
    assert!(stored == page, "docs/reference/cli.md is out of date: run `{UPDATE_COMMAND}`");
}

fn selects_cluster(argument: &&Arg) -> bool {
    argument.get_help_heading() == Some(HEADING)
}

fn reference() -> String {
    let mut root = command().disable_help_subcommand(true);
    root.build();
    let find = |name: &str| root.find_subcommand(name).expect("a command");
    let mut page = format!(
        "# CLI reference\n\nThis page is generated from the help texts by `{UPDATE_COMMAND}`.\n\n\
         ## Global options\n{}\n```text\n{}\n```\n\n## {HEADING}\n{}",
        table(root.get_arguments()),
        podium_client::exit::HELP,
        table(find("status").get_arguments().filter(selects_cluster)),
    );
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading}\n");
        for (path, command) in names.iter().flat_map(|name| descendants("podium", find(name))) {
            page += &section(&path, command, &root);
        }
    }
    page + &list_old_spellings(&root)
}

fn list_old_spellings(root: &Command) -> String {
    let mut text = "\n## Old spellings\n\nThese spellings of earlier releases keep working, as do `podium cluster status` and the like.\n\n\
        | Old | Current |\n|---|---|\n".to_owned();
    let nested = [("backup resume", "cluster resume"), ("rotate status", "key list")];
    for (old, new) in legacy::MOVED.into_iter().chain(nested) {
        text += &format!("| `{old}` | `podium {new}` |\n");
    }
    for (path, command) in descendants("", root) {
        text.extend(command.get_aliases().map(|old| format!("| `{old}` | `{path}` |\n")));
        for flag in command.get_arguments().filter(|flag| !flag.is_hide_set()) {
            let new = flag.get_long().unwrap_or_default();
            for old in flag.get_aliases().unwrap_or_default() {
                text += &format!("| `--{old}` | `{path} --{new}` |\n");
            }
        }
    }
    text
}

fn section(path: &str, command: &Command, root: &Command) -> String {
    let mut text = format!("\n### {path}\n\n{}.", command.get_about().unwrap_or_default());
    text.extend(command.get_visible_aliases().map(|alias| format!(" Alias: `{alias}`.")));
    if command.is_subcommand_required_set() {
        return text + "\n";
    }
    let selects =
        command.get_arguments().filter(selects_cluster).any(|it| it.get_id() == "context");
    if selects {
        text += " Accepts the [cluster selection](#cluster-selection) options.";
    }
    let own = command.get_arguments().filter(|it| !(selects && selects_cluster(it)));
    let own = own.filter(|it| root.get_arguments().all(|global| global.get_id() != it.get_id()));
    format!("{text}\n\n```text\n{}\n```\n{}", examples(path).join("\n"), table(own))
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.filter(|it| !it.is_hide_set()).map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn row(argument: &Arg) -> String {
    let mut names: Vec<_> = argument.get_short().iter().map(|it| format!("`-{it}`")).collect();
    names.push(format!("`{argument}`"));
    names.extend(argument.get_visible_aliases().iter().flatten().map(|it| format!("`--{it}`")));
    let mut help = format!("{}.", argument.get_help().unwrap_or_default());
    help.extend(argument.is_required_set().then_some(" Required."));
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values: Vec<_> = values.iter().map(|it| format!("`{}`", it.get_name())).collect();
        help.extend((!values.is_empty()).then(|| format!(" Values: {}.", values.join(", "))));
        let defaults =
            argument.get_default_values().iter().filter(|_| !argument.is_hide_default_value_set());
        help.extend(defaults.map(|it| format!(" Default: `{}`.", it.display())));
    }
    help.extend(argument.get_env().map(|it| format!(" Environment: `{}`.", it.display())));
    format!("| {} | {} |\n", names.join(", ").replace('|', "\\|"), help.replace('|', "\\|"))
}

#[test]
fn capture_takes_a_file_or_a_format_after_short_o() {
    let parsed = |line: &str| format!("{:?}", parse(line.split(' ')).expect(line));
    assert_eq!(
        parsed("podium capture n1 -o a.pcap -o json"),
        parsed("podium capture n1 --out a.pcap --output json")
    );
    assert!(parse(["podium", "status", "-o", "a.pcap"]).is_err());
}
