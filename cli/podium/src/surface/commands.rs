//! CLI surface: commands, aliases, flags, values, defaults and environment variables.

use clap::{Arg, ArgAction, Command};

use super::Surface;
use crate::help;

#[test]
fn cli_matches_its_snapshot() -> anyhow::Result<()> {
    let mut surface = Surface::default();
    add_command(&mut surface, "podium", &help::command());
    surface.check("cli.txt")
}

fn add_command(surface: &mut Surface, path: &str, command: &Command) {
    let own_name = path.rsplit(' ').next();
    let aliases = list_names(command).filter(|name| Some(*name) != own_name);
    surface.add(path, aliases.map(|alias| format!("alias={alias}")));
    // A hidden `podium cluster X` shares its definition with `podium X`.
    if path.starts_with("podium cluster ") && command.is_hide_set() {
        return;
    }
    if command.get_version().is_some() {
        surface.add(&format!("{path} --version"), []);
    }
    for (position, argument) in (1..).zip(command.get_positionals()) {
        surface.add(&format!("{path} <{position}>"), properties(argument));
    }
    for flag in command.get_arguments().filter(|it| !it.is_positional() && !it.is_hide_set()) {
        let mut names = flag.get_all_aliases().unwrap_or_default();
        names.push(flag.get_long().expect("every flag has a long name"));
        for name in &names {
            let entry = format!("{path} --{name}");
            let aliases = names.iter().filter(|alias| *alias != name);
            surface.add(&entry, aliases.map(|alias| format!("alias=--{alias}")));
            surface.add(&entry, properties(flag));
        }
    }
    // Only the CLI itself runs `supervise`.
    for child in command.get_subcommands().filter(|child| child.get_name() != "supervise") {
        for name in list_names(child) {
            add_command(surface, &format!("{path} {name}"), child);
        }
    }
}

/// Each name gets its own entries, so that none is lost when a name becomes an alias.
fn list_names(command: &Command) -> impl Iterator<Item = &str> {
    command.get_all_aliases().chain([command.get_name()])
}

fn properties(argument: &Arg) -> Vec<String> {
    let takes_value = argument.get_action().takes_values();
    let traits = [
        (takes_value, "takes-value"),
        (!takes_value, "switch"),
        (!argument.is_required_set(), "optional"),
        (argument.is_global_set(), "global"),
        (matches!(argument.get_action(), ArgAction::Append), "repeatable"),
    ];
    let mut all: Vec<_> = traits.iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect();
    all.extend(argument.get_short().map(|it| format!("alias=-{it}")));
    all.extend(
        argument.get_all_short_aliases().iter().flatten().map(|letter| format!("alias=-{letter}")),
    );
    all.extend(argument.get_env().map(|it| format!("env={}", it.display())));
    all.extend(argument.get_value_delimiter().map(|it| format!("delimiter={it}")));
    all.extend(argument.get_default_values().iter().map(|it| format!("default={}", it.display())));
    for value in argument.get_possible_values().iter().filter(|_| takes_value) {
        all.extend(value.get_name_and_aliases().map(|it| format!("value={it}")));
    }
    all
}
