//! `podium completion` and `podium completion man`, both generated from the clap definition.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Command, Subcommand};
use clap_complete::Shell;
use serde_json::json;

use crate::{help, output};

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    /// Target shell.
    #[arg(required = true)]
    shell: Option<Shell>,
    #[command(subcommand)]
    pages: Option<Pages>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Pages {
    /// Write a man page for each command.
    Man {
        /// Output directory, such as `~/.local/share/man/man1`.
        folder: PathBuf,
    },
}

impl From<Pages> for Options {
    fn from(pages: Pages) -> Self {
        Self { shell: None, pages: Some(pages) }
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    match &options.pages {
        Some(Pages::Man { folder }) => write_pages(folder),
        None => print_completion(options.shell.context("name a shell")?),
    }
}

/// Prints a shell completion script.
fn print_completion(shell: Shell) -> anyhow::Result<()> {
    let script = String::from_utf8(generate_completion(shell))?;
    output::print_result(&json!({"script": script}), &script)
}

pub(crate) fn generate_completion(shell: Shell) -> Vec<u8> {
    let mut root = copy_visible(&help::command()).version(env!("CARGO_PKG_VERSION"));
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root, "podium", &mut script);
    script
}

/// Copies a command without its hidden subcommands, which clap_complete would offer.
fn copy_visible(command: &Command) -> Command {
    let name: &'static str = command.get_name().to_owned().leak();
    let children = command.get_subcommands().filter(|child| !child.is_hide_set());
    Command::new(name)
        .about(command.get_about().cloned().unwrap_or_default())
        .disable_help_subcommand(true)
        .args(command.get_arguments())
        .groups(command.get_groups())
        .subcommands(children.map(copy_visible))
}

/// Writes a man page for each command.
fn write_pages(folder: &Path) -> anyhow::Result<()> {
    let name = folder.display().to_string();
    std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(help::command(), folder))
        .with_context(|| name.clone())?;
    output::print_result(&json!({"folder": name}), format!("man {name}/podium.1"))
}
