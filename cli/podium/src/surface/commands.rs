//! CLI surface: commands, aliases, flags, values, defaults and environment variables.

use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::Surface;
use crate::Arguments;

#[test]
fn cli_matches_its_snapshot() -> anyhow::Result<()> {
    let mut surface = Surface::default();
    add_command(&mut surface, "podium", &Arguments::command());
    surface.check("cli.txt")
}

fn add_command(surface: &mut Surface, path: &str, command: &Command) {
    surface.add(path, command.get_all_aliases().map(|alias| format!("alias={alias}")));
    // `podium cluster X` shares its definition with `podium X`.
    if path.strip_prefix("podium cluster ").is_some_and(|name| name != "new") {
        return;
    }
    if command.get_version().is_some() {
        surface.add(&format!("{path} --version"), []);
    }
    for (position, argument) in (1..).zip(command.get_positionals()) {
        surface.add(&format!("{path} <{position}>"), properties(argument));
    }
    for flag in command.get_arguments().filter(|it| !it.is_positional() && !it.is_hide_set()) {
        let name = flag.get_long().expect("every flag has a long name");
        surface.add(&format!("{path} --{name}"), properties(flag));
    }
    // Hidden commands are run only by the CLI itself.
    for child in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        add_command(surface, &format!("{path} {}", child.get_name()), child);
    }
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
    all.extend(argument.get_all_aliases().iter().flatten().map(|it| format!("alias=--{it}")));
    all.extend(argument.get_env().map(|it| format!("env={}", it.display())));
    all.extend(argument.get_value_delimiter().map(|it| format!("delimiter={it}")));
    all.extend(argument.get_default_values().iter().map(|it| format!("default={}", it.display())));
    for value in argument.get_possible_values().iter().filter(|_| takes_value) {
        all.extend(value.get_name_and_aliases().map(|it| format!("value={it}")));
    }
    all
}
