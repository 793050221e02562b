//! Build and test steps that are too complex for the Makefile, which runs this program in the repository's root.
//!
//! It has few dependencies, because it compiles before every other step.

mod nextest;
mod privileges;
mod process;
mod root;
mod scripts;
mod stage;
mod workspace;

use anyhow::bail;

use crate::privileges::Privileges;

const USAGE: &str = "usage: podium-xtask COMMAND
  nextest ARGUMENT...                      build all tests, and run nextest as root
  test-crate PRIVILEGES NAMES ARGUMENT...  the same, for the crates and binary IDs in NAMES, as `root`, as the `user`
                                           or in a user `namespace`
  lint-scripts                             lint the Python, JavaScript and shell files
  stage NAME COMMAND...                    run a command, and record its times";

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["nextest", rest @ ..] => nextest::run(None, Privileges::Root, rest),
        ["test-crate", privileges, names, rest @ ..] => {
            nextest::run(Some(names), privileges.parse()?, rest)
        }
        ["lint-scripts"] => scripts::lint(),
        ["stage", name, program, rest @ ..] => stage::run(name, program, rest),
        [root::RESUME, file, program, rest @ ..] => root::resume(file, program, rest),
        _ => bail!(USAGE),
    }
}
