//! `podium config`: commands for machine config files, which need no machine or cluster.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Subcommand;
use podium_init::config;
use serde_json::json;

use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check a machine config, and report each problem with its field and line.
    Validate {
        /// The machine config, or `-` for standard input.
        file: PathBuf,
    },
}

pub(crate) fn run(Command::Validate { file }: &Command) -> anyhow::Result<()> {
    let text = config::text_from_bytes(&read_bytes(file)?).map_err(|problem| vec![problem]);
    let name = file.display();
    match text.and_then(|text| config::decode(&text).map_err(|error| error.problems)) {
        Ok(config) => output::print_result(
            &json!({"valid": true, "level": config.level, "problems": []}),
            format!("{name} is a valid machine config for cluster {}", config.cluster.name),
        ),
        Err(problems) => {
            output::print_result(&json!({"valid": false, "problems": problems}), "")?;
            let lines: Vec<_> = problems.iter().map(ToString::to_string).collect();
            bail!("{name} is not a valid machine config:\n  {}", lines.join("\n  "))
        }
    }
}

/// Reads a config file's text without validating it.
pub(crate) fn read_text(path: &Path) -> anyhow::Result<String> {
    config::text_from_bytes(&read_bytes(path)?).with_context(|| path.display().to_string())
}

fn read_bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), (config::BYTES_MAX + 1) as u64);
    let read = match path.to_str() {
        Some("-") => std::io::stdin().take(limit).read_to_end(&mut bytes),
        _ => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    read.with_context(|| path.display().to_string())?;
    Ok(bytes)
}
