//! Module autoloading. The kernel runs [`PROGRAM`], a symlink to `init`, when it needs a module. CSI drivers run it in
//! the host's root.
//!
//! Any pod can choose the requested name, so the name is only ever compared with the image's index and aliases.

use std::path::Path;
use std::process::ExitCode;
use std::{fs, io};

use podium_init::hardware::matches;
use podium_std_ext::format_chain;
use rustix::fs::{CWD, FileType, Mode, chmod, makedev, mknodat};
use rustix::thread::CapabilitySet;

use super::{LoadError, ModuleLoader};

/// This is not the kernel's default path, so that the requests of early boot fail without starting a process.
const PROGRAM: &str = "/usr/sbin/modprobe";
const ALIASES: &str = "/lib/modules/aliases";

/// The path, mode and minor number of the misc devices whose driver the kernel requests when they are opened.
const STATIC_NODES: [(&str, u32, u32); 4] = [
    ("/dev/net/tun", 0o666, 200),
    ("/dev/mapper/control", 0o600, 236),
    ("/dev/loop-control", 0o600, 237),
    ("/dev/vhost-net", 0o600, 238),
];
const MISC_MAJOR: u32 = 10;

#[derive(Debug, thiserror::Error)]
enum ModprobeError {
    #[error(transparent)]
    Capabilities(io::Error),
    #[error("{ALIASES}")]
    Aliases(#[source] io::Error),
    #[error("the option {0} is not supported")]
    UnsupportedOption(String),
    #[error("the image has no module {0:?}")]
    NotInImage(String),
    /// The errors of all modules that provide an alias.
    #[error("{}", .0.iter().map(|error| format_chain(error)).collect::<Vec<_>>().join("; "))]
    Load(Vec<LoadError>),
}

/// Lets the kernel request modules.
pub(crate) fn enable() -> io::Result<()> {
    fs::write("/proc/sys/kernel/modprobe", PROGRAM)?;
    for (path, mode, minor) in STATIC_NODES {
        Path::new(path).parent().map_or(Ok(()), fs::create_dir_all)?;
        match mknodat(
            CWD,
            path,
            FileType::CharacterDevice,
            Mode::empty(),
            makedev(MISC_MAJOR, minor),
        ) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => chmod(path, Mode::from_raw_mode(mode))?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns true if this process was started as `modprobe`.
pub(crate) fn is_invoked() -> bool {
    std::env::args_os().next().is_some_and(|name| Path::new(&name).ends_with("modprobe"))
}

/// Runs `modprobe [-a] [-q] [-v] [--] NAME...`.
pub(crate) fn run() -> ExitCode {
    match load_arguments() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            podium_init::stderr::write_last_line(&format!("modprobe: {}", format_chain(&error)));
            ExitCode::FAILURE
        }
    }
}

fn load_arguments() -> Result<(), ModprobeError> {
    crate::spawn::keep_capabilities(CapabilitySet::SYS_MODULE)
        .map_err(ModprobeError::Capabilities)?;
    let aliases = fs::read_to_string(ALIASES).map_err(ModprobeError::Aliases)?;
    for argument in std::env::args_os().skip(1) {
        let request = argument.to_string_lossy();
        match request.strip_prefix('-') {
            Some(flags) if flags.chars().all(|flag| "aqv-".contains(flag)) => {}
            Some(_) => return Err(ModprobeError::UnsupportedOption(request.to_string())),
            None => load(&aliases, &request)?,
        }
    }
    Ok(())
}

/// Loads the modules that provide `request`, a name or alias. `aliases` is the text of the image's alias table.
fn load(aliases: &str, request: &str) -> Result<(), ModprobeError> {
    let names = resolve(aliases, request);
    if names.is_empty() {
        return Err(ModprobeError::NotInImage(request.to_owned()));
    }
    let mut loader = ModuleLoader::open("/lib/modules".as_ref());
    // `-` stands for a built-in module.
    let loadable = names.into_iter().filter(|name| *name != "-");
    let errors: Vec<LoadError> = loadable.filter_map(|name| loader.load(name).err()).collect();
    if errors.is_empty() {
        return Ok(());
    }
    let error = ModprobeError::Load(errors);
    // The kernel discards the output of the processes that it starts.
    let _ = fs::write("/dev/kmsg", format!("<4>modprobe: {error}\n"));
    Err(error)
}

/// Returns the modules that provide a name or alias. `-` stands for a built-in module.
fn resolve<'a>(aliases: &'a str, request: &str) -> Vec<&'a str> {
    let canonical = request.replace('-', "_");
    let entries = aliases.lines().filter_map(|line| line.split_once(' '));
    entries
        .filter(|(pattern, _)| *pattern == canonical || matches(pattern, request))
        .map(|(_, name)| name)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_requests_resolve_only_to_modules_of_the_image() {
        let aliases = "dm_crypt dm_crypt\nblock-major-7-* loop\nipt_owner xt_owner\ncrypto-aes a\ncrypto-aes b\n";
        assert_eq!(resolve(aliases, "dm-crypt"), ["dm_crypt"]);
        assert_eq!(resolve(aliases, "block-major-7-3"), ["loop"]);
        assert_eq!(resolve(aliases, "ipt_owner"), ["xt_owner"]);
        assert_eq!(resolve(aliases, "crypto-aes"), ["a", "b"]);
        for request in ["", "*", "../../var/dm_crypt", "net-pf-21"] {
            assert!(resolve(aliases, request).is_empty(), "{request}");
        }
    }
}
