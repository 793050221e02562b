//! `podium completion` and `podium man`: both are made of the command line itself, so neither can be out of date.

use std::path::Path;

use anyhow::Context as _;
use clap_complete::Shell;
use serde_json::json;

use crate::{help, output};

/// Prints what has a shell complete commands and options.
pub(crate) fn completion(shell: Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(
        shell,
        &mut help::command().disable_help_subcommand(true),
        "podium",
        &mut script,
    );
    let script = String::from_utf8(script)?;
    output::tell(&json!({"script": script}), &script)
}

/// Writes a page for each command.
pub(crate) fn pages(folder: &Path) -> anyhow::Result<()> {
    let name = folder.display().to_string();
    std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(help::command(), folder))
        .with_context(|| name.clone())?;
    output::tell(&json!({"folder": name}), format!("man {name}/podium.1"))
}
