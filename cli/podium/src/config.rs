//! `podium machine validate`: checks machine config files, without a machine or cluster.

pub(crate) mod warnings;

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
        /// Machine configs, or `-` for standard input.
        #[arg(required = true)]
        file: Vec<PathBuf>,
    },
}

/// Validates every file, prints the results, and then fails if any file is invalid.
pub(crate) fn run(Command::Validate { file: files }: &Command) -> anyhow::Result<()> {
    let mut results = Vec::new();
    let mut valid = Vec::new();
    let mut invalid = Vec::new();
    for file in files {
        let text = config::text_from_bytes(&read_bytes(file)?).map_err(|problem| vec![problem]);
        let name = file.display().to_string();
        match text.and_then(|text| config::decode(&text).map_err(|error| error.problems)) {
            Ok(config) => {
                let warnings = warnings::report(&name, &config);
                results.push(json!({"file": name, "valid": true, "level": config.level, "problems": [], "warnings": warnings}));
                valid.push(format!(
                    "{name} is a valid machine config for cluster {}",
                    config.cluster.name
                ));
            }
            Err(problems) => {
                results.push(json!({"file": name, "valid": false, "problems": problems}));
                let lines: Vec<_> = problems.iter().map(ToString::to_string).collect();
                invalid.push(format!(
                    "{name} is not a valid machine config:\n  {}",
                    lines.join("\n  ")
                ));
            }
        }
    }
    let result = if let [only] = results.as_slice() {
        only.clone()
    } else {
        json!({"valid": invalid.is_empty(), "files": results})
    };
    output::print_result(&result, valid.join("\n"))?;
    if !invalid.is_empty() {
        bail!(invalid.join("\n"));
    }
    Ok(())
}

/// Reads a config file's text without validating it.
pub(crate) fn read_text(path: &Path) -> anyhow::Result<String> {
    config::text_from_bytes(&read_bytes(path)?).with_context(|| path.display().to_string())
}

fn read_bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = (config::BYTES_MAX + 1) as u64;
    let read = match path.to_str() {
        Some("-") => std::io::stdin().take(limit).read_to_end(&mut bytes),
        _ => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    read.with_context(|| path.display().to_string())?;
    Ok(bytes)
}
