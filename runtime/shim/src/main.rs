//! The shim binary. `shim --dir <dir>` starts a pod's supervisor and exits when it is ready.
//! `--pause` and `--monitor` are the helper processes of pods with an external runtime.
//! `--volume-files` runs inside the temporary pod of `podium volume cp`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

use std::io::{Write as _, stderr};
use std::path::Path;
use std::process::ExitCode;

use podium_volume_files::program;

fn main() -> ExitCode {
    podium_shim::abort_on_panic();
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let result = match arguments.as_slice() {
        [flag, dir] if flag == "--dir" => podium_shim::launch(Path::new(dir)),
        [flag] if flag == "--pause" => podium_shim::pause(),
        [flag, dir, id] if flag == "--monitor" => return podium_shim::monitor(Path::new(dir), id),
        [flag, rest @ ..] if flag == program::FLAG => return program::run(rest),
        _ => {
            let _ = writeln!(stderr(), "usage: shim --dir <pod directory>");
            return ExitCode::from(2);
        }
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    let _ = writeln!(stderr(), "podium-shim: {}", podium_std_ext::format_chain(&error));
    ExitCode::FAILURE
}
