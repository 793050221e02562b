//! Rules for the commands that messages print. `docs/internals/remedies.md` explains them.

use podium_tidy::printed_commands::{self, PrintedCommand, read_literals};
use podium_tidy::{files, project};

/// The commands that lack a test. An entry can be removed, but none may be added.
const UNTESTED: &str = "qemu-tests/untested-remedies.txt";
const UNTESTED_MAX: usize = 1;

/// The words that make a command one that can lose data.
const DESTRUCTIVE: [&[&str]; 12] = [
    &["backup", "delete"],
    &["backup", "restore", "--lost-machine"],
    &["backup", "restore", "--replace"],
    &["cluster", "recover"],
    &["delete", "pvc/{claim}"],
    &["down", "--delete"],
    &["machine", "delete-files"],
    &["machine", "reset"],
    &["trash", "purge"],
    &["volume", "accept-loss"],
    &["volume", "discard-replica"],
    &["volume", "repair"],
];
const WARNINGS: [&str; 4] = ["discard", "erase", "lose ", "loses "];

/// The subcommands about machines, quorum, keys, volumes, backups, the trash and upgrades.
const TESTED_AREAS: [&str; 9] =
    ["backup", "cluster", "key", "machine", "token", "trash", "undelete", "upgrade", "volume"];
/// Their subcommands that change nothing in a cluster.
const READ_ONLY: [&str; 13] = [
    "capture",
    "check",
    "config",
    "contents",
    "extract",
    "get",
    "inspect",
    "list",
    "new",
    "recovery-key",
    "status",
    "validate",
    "voters",
];
/// The starts of the names of kinds in those areas.
const TESTED_KINDS: [&str; 4] = ["clusterupgrade", "machine", "node", "pv"];

#[test]
fn values_in_commands_are_quoted() {
    let commands = printed_commands::list().unwrap();
    let unquoted =
        commands.iter().filter(|printed| printed.command.contains('{') && !printed.is_quoted);
    let unquoted: Vec<String> = unquoted.map(ToString::to_string).collect();
    assert!(unquoted.is_empty(), "build these messages with remedy!: {unquoted:#?}");
}

#[test]
fn loss_of_data_is_named_before_its_command() {
    let mut commands = printed_commands::list().unwrap();
    commands.retain(|printed| {
        let has_word = |word: &&str| printed.command.split(' ').any(|part| part == *word);
        DESTRUCTIVE.iter().any(|words| words.iter().all(has_word))
    });
    assert!(commands.len() > 20, "only {} destructive commands were found", commands.len());
    commands.retain(|printed| {
        let before = printed.message[..printed.start].to_lowercase();
        !WARNINGS.iter().any(|warning| before.contains(warning))
    });
    let unannounced: Vec<String> = commands.iter().map(ToString::to_string).collect();
    assert!(unannounced.is_empty(), "say first what these commands lose: {unannounced:#?}");
}

#[test]
fn each_remedy_that_changes_the_cluster_has_a_test() {
    let commands = printed_commands::list().unwrap();
    let mut is_run = vec![false; commands.len()];
    for quote in list_quotes() {
        for index in find_quoted(&commands, &quote) {
            is_run[index] = true;
        }
    }
    let required = commands.iter().zip(&is_run).filter(|(printed, _)| needs_test(printed));
    let untested: String = required
        .clone()
        .filter(|(_, is_run)| !**is_run)
        .map(|(printed, _)| format!("{printed}\n"))
        .collect();
    println!(
        "{} printed commands, {} run by a test; {} need one, and {} of those lack it",
        commands.len(),
        is_run.iter().filter(|is_run| **is_run).count(),
        required.count(),
        untested.lines().count()
    );
    let listed = std::fs::read_to_string(project().join(UNTESTED)).unwrap();
    assert!(
        listed == untested,
        "these commands lack a test, which differs from {UNTESTED}:\n{untested}"
    );
    assert!(untested.lines().count() <= UNTESTED_MAX, "a new remedy needs a test");
}

fn needs_test(printed: &PrintedCommand) -> bool {
    match printed.fill_words().iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["podium", _, verb, ..] if READ_ONLY.contains(&verb) => false,
        ["podium", area, ..] => TESTED_AREAS.contains(&area),
        ["kubectl", "drain" | "uncordon", ..] => true,
        ["kubectl", "annotate" | "delete" | "edit" | "patch", kind, ..] => {
            TESTED_KINDS.iter().any(|start| kind.starts_with(start))
        }
        _ => printed.command.starts_with("echo "),
    }
}

/// Lists the texts in `Quote("…")` in the end-to-end tests.
fn list_quotes() -> Vec<String> {
    let paths = files("qemu-tests/tests/*.rs").unwrap();
    let literals = paths.iter().flat_map(|path| read_literals(path, &["Quote("]).unwrap());
    literals.filter(|literal| literal.receiver == "Quote").map(|literal| literal.text).collect()
}

/// Finds the last command of a quote. The quote must be a whole message, or a part of only one text.
fn find_quoted(commands: &[PrintedCommand], quote: &str) -> Vec<usize> {
    let last = podium_remedy::list_commands(quote)
        .last()
        .unwrap_or_else(|| panic!("{quote:?} has no command"));
    let offset = quote.rfind(&format!("`{last}`")).unwrap() + 1;
    let is_quoted = |index: &usize| {
        let PrintedCommand { message, start, .. } = &commands[*index];
        start
            .checked_sub(offset)
            .and_then(|from| message.get(from..))
            .is_some_and(|rest| rest.starts_with(quote))
    };
    let mut found: Vec<usize> = (0..commands.len()).filter(is_quoted).collect();
    if found.iter().any(|index| commands[*index].message == quote) {
        found.retain(|index| commands[*index].message == quote);
    }
    assert!(!found.is_empty(), "no message has {quote:?}");
    let is_one_text =
        found.iter().all(|index| commands[*index].message == commands[found[0]].message);
    assert!(is_one_text, "several messages have {quote:?}; quote more of one");
    found
}
