//! Tests of the rules in `docs/internals/cli-conventions.md`.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Arg, Command};

use super::tests::descendants;
use super::{EXAMPLES, GROUPS, command, parse};
use crate::legacy::MOVED;
use crate::surface::repository;

const SCREEN_ROWS: usize = 40;
const SCREEN_COLUMNS: usize = 120;

#[test]
fn top_level_has_at_most_25_commands() {
    assert!(
        GROUPS.iter().flat_map(|(_, names)| *names).count() <= 25,
        "add a verb to a noun instead"
    );
}

#[test]
fn short_help_fits_a_screen() {
    let mut root = command();
    root.build();
    let mut too_long = Vec::new();
    for (path, command) in descendants("", &root) {
        let help = command.clone().render_help().to_string();
        let rows: usize =
            help.lines().map(|line| line.chars().count().div_ceil(SCREEN_COLUMNS).max(1)).sum();
        if rows > SCREEN_ROWS {
            too_long.push((path, rows));
        }
    }
    assert!(too_long.is_empty(), "use hide_short_help for rare flags: {too_long:?}");
}

#[test]
fn flag_has_one_meaning() {
    let rules = std::fs::read_to_string(repository().join("docs/internals/cli-conventions.md"))
        .expect("the page");
    let root = command();
    let mut by_name = BTreeMap::new();
    let mut by_letter = BTreeMap::new();
    let mut problems = Vec::new();
    for (path, flag) in list_arguments(&root) {
        let Some(name) = flag.get_long() else { continue };
        let first = *by_name.entry(name).or_insert(flag);
        if first.get_value_parser().type_id() != flag.get_value_parser().type_id() {
            problems.push(format!("{path} --{name} has another type elsewhere"));
        }
        if first.get_help() != flag.get_help() && !rules.contains(&format!("`--{name}`")) {
            problems.push(format!(
                "{path} --{name} is shared: define it in docs/internals/cli-conventions.md"
            ));
        }
        // `logs -f` is kubectl's spelling, and `stack deploy -c` and `stack exec -i` are Docker's.
        if let Some(letter) = flag.get_short()
            && !["follow", "compose-file", "interactive"].contains(&name)
            && *by_letter.entry(letter).or_insert(name) != name
        {
            problems.push(format!("{path} -{letter} stands for another flag elsewhere"));
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn durations_have_one_syntax() {
    for (path, argument) in list_arguments(&command()) {
        let value_name = argument.get_value_names().map_or("", |names| names[0].as_str());
        assert!(
            !["SECONDS", "MINUTES", "HOURS", "DAYS"].contains(&value_name),
            "{path} {value_name}"
        );
        let parser = argument.get_value_parser();
        if parser.type_id() == TypeId::of::<Duration>() {
            assert_eq!(value_name, "DURATION", "{path}");
            let probe = Command::new("probe").arg(Arg::new("value").value_parser(parser.clone()));
            let matches = probe.try_get_matches_from(["probe", "1m30s"]).expect(&path);
            assert_eq!(matches.get_one("value"), Some(&Duration::from_secs(90)), "{path}");
        }
    }
}

#[test]
fn destructive_command_can_ask_for_confirmation() {
    for (path, command) in descendants("", &command()) {
        let mut texts =
            command.get_arguments().filter_map(Arg::get_help).chain(command.get_about());
        let is_destructive = texts.any(|text| text.to_string().starts_with("Destructive"));
        let can_ask = command.get_arguments().any(|flag| flag.get_long() == Some("yes"));
        assert!(!is_destructive || can_ask || path.starts_with("podium local "), "{path}");
    }
}

#[test]
fn moved_command_parses_to_the_same_action() {
    for (old, new) in MOVED {
        let prefix = format!("podium {new}");
        let examples: Vec<&str> =
            EXAMPLES.lines().filter_map(|line| line.strip_prefix(&prefix)).collect();
        assert!(!examples.is_empty(), "{new}");
        for arguments in examples {
            assert_eq!(
                describe_action(&format!("{old}{arguments}")),
                describe_action(&format!("{new}{arguments}"))
            );
        }
    }
}

#[test]
fn renamed_flag_parses_to_the_same_action() {
    for (old, new) in [
        ("page --minutes 5", "dashboard --ttl 5m"),
        ("page", "dashboard --ttl 1h"),
        ("rotate authority --overlap 14", "key rotate ca --overlap 14d"),
        ("reset n1 --all", "machine reset n1 --entire-disk"),
        ("machine apply n1 -f a --timeout 60", "machine apply n1 -f a --revert-after 1m"),
        ("machine capture n1 --seconds 3 -c 1", "machine capture n1 --duration 3s --count 1"),
        ("cluster fault reset n1", "local fault power-cycle n1"),
        ("upgrade --back", "upgrade --rollback"),
    ] {
        assert_eq!(describe_action(old), describe_action(new));
    }
}

fn describe_action(line: &str) -> String {
    let arguments = parse(format!("podium {line}").split(' ')).expect(line);
    let action = match arguments.command {
        crate::Command::Legacy(old) => old.into(),
        crate::Command::Cluster(crate::Cluster::Legacy(old)) => old.into(),
        current => current,
    };
    format!("{action:?}")
}

/// Returns the visible arguments of all visible commands, each with its command's path.
fn list_arguments(root: &Command) -> Vec<(String, &Arg)> {
    let mut arguments = Vec::new();
    for (path, command) in descendants("", root) {
        let visible = command.get_arguments().filter(|argument| !argument.is_hide_set());
        arguments.extend(visible.map(|argument| (path.clone(), argument)));
    }
    arguments
}
