//! `podium completion` and `podium man`, both generated from the clap definition.

use std::path::Path;

use anyhow::Context as _;
use clap_complete::Shell;
use serde_json::json;

use crate::{help, output};

/// Prints a shell completion script.
pub(crate) fn completion(shell: Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(
        shell,
        &mut help::command().disable_help_subcommand(true),
        "podium",
        &mut script,
    );
    let script = String::from_utf8(script)?;
    output::print_result(&json!({"script": script}), &script)
}

/// Writes a man page for each command.
pub(crate) fn pages(folder: &Path) -> anyhow::Result<()> {
    let name = folder.display().to_string();
    std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(help::command(), folder))
        .with_context(|| name.clone())?;
    output::print_result(&json!({"folder": name}), format!("man {name}/podium.1"))
}
