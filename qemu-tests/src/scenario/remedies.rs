//! Runs the commands that Podium's messages print, as a user who copies them would.

use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use regex::Regex;

use super::{Rig, podium, project};

/// A part of a message as its template in the source code spells it, with a command in backticks. A repository check
/// finds these quotes, and so knows which remedies have a test.
#[derive(Debug, Clone, Copy)]
pub struct Quote(pub &'static str);

/// The words of a command that was printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advice {
    words: Vec<String>,
}

impl Quote {
    /// Finds the quote in a program's output, and returns its last command as it was printed.
    pub fn find_in(self, output: &str) -> anyhow::Result<Advice> {
        let command = self.last_command()?;
        let (before, after) = self.0.rsplit_once(&format!("`{command}`")).context("no command")?;
        let [before, after] = [before, after].map(|text| to_pattern(text, ".*?"));
        let pattern = format!("(?s){before}`({})`{after}", to_pattern(command, "[^`]*?"));
        let found = Regex::new(&pattern)?.captures(output);
        Advice::parse(&found.with_context(|| format!("{:?} is not in: {output}", self.0))?[1])
    }

    /// Returns the quote's last command as its template spells it. This is only for a message that a cluster prints too
    /// briefly to wait for, and that another test produces.
    pub fn parse_command(self) -> anyhow::Result<Advice> {
        Advice::parse(self.last_command()?)
    }

    fn last_command(self) -> anyhow::Result<&'static str> {
        podium_remedy::list_commands(self.0).last().context("the quote has no command")
    }

    /// Finds the quote in the error of a command that must have failed.
    pub fn find_in_refusal(self, result: anyhow::Result<String>) -> anyhow::Result<Advice> {
        match result {
            Ok(output) => bail!("expected a refusal with {:?}, but got: {output}", self.0),
            Err(error) => self.find_in(&format!("{error:#}")),
        }
    }
}

/// Converts a template to a regular expression, with `wildcard` for each field.
fn to_pattern(template: &str, wildcard: &str) -> String {
    let texts = template.split(['{', '}']).step_by(2);
    texts.map(regex::escape).collect::<Vec<_>>().join(wildcard)
}

impl Advice {
    /// Splits a command line as a shell does.
    pub fn parse(line: &str) -> anyhow::Result<Self> {
        Ok(Self {
            words: shlex::split(line).with_context(|| format!("a shell cannot read {line}"))?,
        })
    }

    /// Replaces a placeholder, which the command must have.
    #[must_use]
    pub fn fill(mut self, placeholder: &str, value: impl AsRef<std::ffi::OsStr>) -> Self {
        let word = self.words.iter_mut().find(|word| word.contains(placeholder));
        let word = word.unwrap_or_else(|| panic!("the command has no {placeholder}"));
        *word = word.replacen(placeholder, &value.as_ref().to_string_lossy(), 1);
        self
    }

    /// Adds what a user would have in the environment or answer at a prompt, such as `--yes`.
    #[must_use]
    pub fn with(mut self, arguments: &[&str]) -> Self {
        self.words.extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// The arguments, for a test that runs the program itself.
    #[must_use]
    pub fn arguments(&self) -> Vec<&str> {
        self.words.iter().skip(1).map(String::as_str).collect()
    }
}

impl Rig {
    /// Runs a printed command against the first machine, unless it names another connection, and returns its stdout.
    pub fn follow(&self, advice: &Advice) -> anyhow::Result<String> {
        let has = |flag: &str| advice.words.iter().any(|word| word == flag);
        let directory = self.cluster.layout().cluster().display().to_string();
        match advice.words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            ["echo", input, "|", "kubectl", arguments @ ..] => self.kubectl.feed(arguments, input),
            ["kubectl", arguments @ ..] => self.kubectl.run(arguments),
            ["podium", arguments @ ..] if has("--kubeconfig") || has("--credentials") => {
                podium(arguments)
            }
            ["podium", arguments @ ..] if has("--endpoint") || has("--direct") => {
                podium(&[arguments, &["--credentials", &directory]].concat())
            }
            ["podium", arguments @ ..] => self.podium(arguments),
            words => bail!("unknown program in {words:?}"),
        }
    }

    /// Runs `podium` against the first machine, and returns its stdout and stderr whatever its exit code.
    pub fn podium_output(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let program = std::env::var_os("PODIUM").context("PODIUM must be set to the CLI binary")?;
        let output = Command::new(program)
            .args(self.podium_arguments(arguments))
            .current_dir(project())
            .output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    }

    /// Waits until `podium why` prints a remedy, and returns its command.
    pub fn wait_for_remedy(&mut self, quote: Quote) -> anyhow::Result<Advice> {
        self.until("a remedy", |rig| quote.find_in(&rig.podium_output(&["why"])?).map(Some))
    }

    /// Waits until the cluster lists no finding with a reason.
    pub fn wait_until_resolved(&mut self, reason: &str) -> anyhow::Result<()> {
        self.until(&format!("the end of {reason}"), |rig| {
            let troubles = rig.list("/apis/podium.dev/v1/troubles")?;
            let remaining: Vec<_> =
                troubles.iter().filter(|trouble| trouble["reason"] == reason).collect();
            ensure!(remaining.is_empty(), "{remaining:#?}");
            Ok(Some(()))
        })
    }
}
