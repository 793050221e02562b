//! Linting of the scripts that `.config/lint-exempt.txt` does not name. A linter is installed only when there is a file for it.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;

use crate::process::{capture, run};

const LINTERS: &str = ".podium/cache/linters";
const ESLINT_CONFIG: &str = r#"const {browser, node} = require("globals");
module.exports = [require("@eslint/js").configs.recommended, {languageOptions: {globals: {...browser, ...node}}}];
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Language {
    Python,
    JavaScript,
    Shell,
}

pub(crate) fn lint() -> anyhow::Result<()> {
    let exempt = fs::read_to_string(".config/lint-exempt.txt")?;
    let listing = capture(Command::new("git").args(["ls-files", "-coz", "--exclude-standard"]))?;
    let mut scripts = std::collections::BTreeMap::<Language, Vec<&str>>::new();
    for path in listing.split('\0') {
        if !Path::new(path).is_file() || exempt.lines().any(|line| line == path) {
            continue;
        }
        let contents = fs::read(path).with_context(|| format!("cannot read {path}"))?;
        if let Some(language) = detect_language(path, &String::from_utf8_lossy(&contents)) {
            scripts.entry(language).or_default().push(path);
        }
    }
    scripts.iter().try_for_each(|(language, paths)| match language {
        Language::Python => lint_python(paths),
        Language::JavaScript => lint_javascript(paths),
        Language::Shell => run(Command::new("shellcheck").args(paths)),
    })
}

/// Detects the language by the extension, or else by the shebang line.
fn detect_language(path: &str, contents: &str) -> Option<Language> {
    let extension = path.rsplit_once('.').map(|(_, extension)| extension);
    let shebang = contents.lines().next().and_then(|line| line.strip_prefix("#!/"));
    let mut words = extension.into_iter().chain(shebang.unwrap_or_default().split(['/', ' ']));
    words.find_map(|word| match word {
        "py" | "python" | "python3" => Some(Language::Python),
        "js" | "mjs" | "cjs" | "node" => Some(Language::JavaScript),
        "sh" | "bash" | "dash" => Some(Language::Shell),
        _ => None,
    })
}

fn lint_python(paths: &[&str]) -> anyhow::Result<()> {
    let packages = Path::new(LINTERS).join("python");
    if !packages.exists() {
        let install = ["-m", "pip", "install", "-q", "ruff==0.14.0", "mypy==1.18.2", "--target"];
        run(Command::new("python3").args(install).arg(&packages))?;
    }
    run(Command::new(packages.join("bin/ruff")).args(["check", "--no-cache"]).args(paths))?;
    let sources: Vec<&&str> = paths.iter().filter(|path| !path.contains("tests/")).collect();
    if sources.is_empty() {
        return Ok(());
    }
    let mut mypy = Command::new("python3");
    mypy.args(["-m", "mypy", "--strict", "--scripts-are-modules", "--cache-dir=/dev/null"]);
    run(mypy.env("PYTHONPATH", packages).args(sources))
}

fn lint_javascript(paths: &[&str]) -> anyhow::Result<()> {
    let config = Path::new(LINTERS).join("eslint.config.cjs");
    if !config.exists() {
        // Node.js from another source includes its own npm.
        if Command::new("npm").arg("--version").output().is_err() {
            run(Command::new("scripts/check-host.sh").args(["packages", "npm"]))?;
        }
        let install =
            ["install", "--silent", "--no-audit", "--ignore-scripts", "--prefix", LINTERS];
        run(Command::new("npm").args(install).args(["eslint@9", "@eslint/js@9", "globals@16"]))?;
        fs::write(&config, ESLINT_CONFIG)?;
    }
    let eslint = Path::new(LINTERS).join("node_modules/.bin/eslint");
    run(Command::new(eslint).arg("--config").arg(config).args(paths))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn language_is_detected_by_extension_or_shebang() {
        assert_eq!(detect_language("a/b.mjs", ""), Some(Language::JavaScript));
        assert_eq!(detect_language(".ci/run", "#!/usr/bin/env bash\r\n"), Some(Language::Shell));
        assert_eq!(detect_language("tool", "#!/usr/bin/python3 -u\n"), Some(Language::Python));
        assert_eq!(detect_language("node/lib.rs", "#![no_main]\n#!/bin/sh\n"), None);
    }
}
