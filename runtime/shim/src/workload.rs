//! The last steps inside a container before execve(2): deferred mounts in `/dev`, command lookup, the seccomp filter,
//! and resetting signals.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::ffi::{CString, NulError, OsStr};
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use libcontainer::workload::{
    Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError,
};
use nix::errno::Errno;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use oci_spec::runtime::Spec;
use podium_shim_protocol::{FailureKind, TerminalSize};
use rustix::fs::{Access, CWD, access};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use rustix::thread::{
    CapabilitySet, capabilities, capability_is_in_bounding_set, set_capabilities,
};

use crate::cgroup::ManagedCgroup;
use crate::seccomp::Filter;
use crate::{failure, terminal};

/// The reason why a process's command line cannot be executed.
#[derive(Debug, thiserror::Error)]
enum InvocationError {
    #[error("there is no process to run")]
    NoProcess,
    #[error("cannot execute {program:?}: {cause}")]
    Program { program: String, cause: ProgramError },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ProgramError {
    #[error("no program is named")]
    Unnamed,
    #[error("executable file not found in $PATH")]
    NotInPath,
    #[error("{}", .0.desc())]
    Access(Errno),
    #[error(transparent)]
    Nul(#[from] NulError),
}

impl InvocationError {
    /// Returns the text that carries this error out of the container, for [`failure::of_runtime`].
    fn encode(&self) -> String {
        let kind = match self {
            Self::NoProcess => return self.to_string(),
            Self::Program { cause: ProgramError::Access(Errno::EACCES), .. } => {
                FailureKind::ExecuteDenied
            }
            Self::Program { .. } => FailureKind::CannotExecute,
        };
        failure::embed(&failure::new(kind, self.to_string()))
    }
}

/// The libcontainer executor for a container's command.
#[derive(Clone)]
pub(crate) struct Workload {
    filter: Option<Filter>,
    /// The initial terminal size. It is set from inside, because the command is already running when the shim gets the
    /// master.
    size: Option<TerminalSize>,
    /// See [`crate::spec::deferred_mounts`].
    deferred_mounts: Vec<(PathBuf, PathBuf)>,
}

impl Workload {
    /// Loading a filter needs CAP_SYS_ADMIN, which [`crate::spec`] grants temporarily.
    pub(crate) fn new(filter: Option<Filter>, size: Option<TerminalSize>) -> Self {
        Self { filter, size, deferred_mounts: Vec::new() }
    }

    /// For the first process of a container. Deferred mounts need CAP_SYS_ADMIN too.
    pub(crate) fn with_deferred_mounts(self, deferred_mounts: Vec<(PathBuf, PathBuf)>) -> Self {
        Self { deferred_mounts, ..self }
    }
}

impl Executor for Workload {
    /// Finishes the container's setup: makes the deferred mounts, checks that the command exists, loads the seccomp
    /// filter and drops the capability that these steps needed. libcontainer calls it inside the container as its user,
    /// right before the process reports that it is ready.
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let refused = |message: String| ExecutorValidationError::ArgValidationError(message);
        for (from, to) in &self.deferred_mounts {
            let flags = OpenTreeFlags::OPEN_TREE_CLONE
                | OpenTreeFlags::OPEN_TREE_CLOEXEC
                | OpenTreeFlags::AT_RECURSIVE;
            // Unlike mount(2), this covers a symlink such as `/dev/stdout` instead of following it.
            open_tree(CWD, from, flags)
                .and_then(|tree| {
                    move_mount(tree, "", CWD, to, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
                })
                .map_err(|error| refused(format!("cannot mount {to:?}: {error}")))?;
        }
        Invocation::from_spec(spec).map_err(|error| refused(error.encode()))?;
        if let Some(filter) = &self.filter {
            filter.load().map_err(|error| refused(format!("cannot load the filter: {error}")))?;
        }
        drop_temporary_capability()
            .map_err(|error| refused(format!("cannot drop a capability: {error}")))
    }

    /// The environment is passed to execve(2) instead: libcontainer's map loses its order.
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }

    /// Executes the command. The process already counts as started, so failures are reported on standard error and by
    /// shell exit codes.
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        if let Some(size) = self.size {
            // A wrong size is no reason not to run.
            let _ = terminal::resize(std::io::stdin(), size);
        }
        restore_signals();
        let (message, code) = Invocation::from_spec(spec)
            .map_or_else(|error| (format!("podium: {error}"), 127), Invocation::execute);
        let _ = writeln!(std::io::stderr(), "{message}");
        std::process::exit(code)
    }
}

/// The arguments of execve(2).
struct Invocation {
    file: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl Invocation {
    /// Takes the arguments and environment from the spec, and finds the program.
    fn from_spec(spec: &Spec) -> Result<Self, InvocationError> {
        let process = spec.process().as_ref().ok_or(InvocationError::NoProcess)?;
        let args = process.args().as_deref().unwrap_or_default();
        let env = process.env().as_deref().unwrap_or_default();
        let program = args.first().map_or("", String::as_str);
        Self::new(program, args, env)
            .map_err(|cause| InvocationError::Program { program: program.to_owned(), cause })
    }

    fn new(program: &str, args: &[String], env: &[String]) -> Result<Self, ProgramError> {
        let path = env.iter().find_map(|variable| variable.strip_prefix("PATH="));
        let file = find(program, path.unwrap_or_default())?;
        let to_c_strings = |list: &[String]| {
            list.iter().map(|text| CString::new(text.as_bytes())).collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            file: CString::new(file.as_os_str().as_encoded_bytes())?,
            args: to_c_strings(args)?,
            env: to_c_strings(env)?,
        })
    }

    /// Returns only on failure, with a message and an exit code.
    fn execute(self) -> (String, i32) {
        let Err(mut error) = nix::unistd::execve(&self.file, &self.args, &self.env);
        let path = Path::new(OsStr::from_bytes(self.file.as_bytes()));
        if error == Errno::ENOEXEC && !is_elf(path) {
            // Runs a script without a `#!` line in `/bin/sh`.
            let Err(shell_error) = nix::unistd::execvpe(&self.file, &self.args, &self.env);
            error = shell_error;
        }
        if error == Errno::ENOEXEC {
            // The message and exit code by which users of runc recognize a program for another architecture.
            return (format!("exec {}: exec format error", path.display()), 255);
        }
        let message = format!("podium: cannot execute {:?}: {}", self.file, error.desc());
        if error == Errno::ENOENT {
            (format!("{message} (the file exists, but not its interpreter or dynamic loader)"), 127)
        } else {
            (message, 126)
        }
    }
}

fn is_elf(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == *b"\x7fELF"
}

/// Drops the temporary CAP_SYS_ADMIN. It is not in the bounding set, so it cannot be regained.
fn drop_temporary_capability() -> std::io::Result<()> {
    if !capability_is_in_bounding_set(CapabilitySet::SYS_ADMIN)? {
        let mut sets = capabilities(None)?;
        sets.effective.remove(CapabilitySet::SYS_ADMIN);
        sets.permitted.remove(CapabilitySet::SYS_ADMIN);
        set_capabilities(None, sets)?;
    }
    Ok(())
}

/// execvp(3)'s search, made beforehand so that a missing program fails the request instead of the container.
fn find(program: &str, path: &str) -> Result<PathBuf, ProgramError> {
    if program.is_empty() {
        return Err(ProgramError::Unnamed);
    }
    if program.contains('/') {
        return check(Path::new(program))
            .map(|()| PathBuf::from(program))
            .map_err(ProgramError::Access);
    }
    let mut denied = false;
    for folder in path.split(':') {
        let candidate = Path::new(if folder.is_empty() { "." } else { folder }).join(program);
        match check(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(Errno::ENOENT | Errno::ENOTDIR) => {}
            Err(_) => denied = true,
        }
    }
    Err(if denied { ProgramError::Access(Errno::EACCES) } else { ProgramError::NotInPath })
}

fn check(path: &Path) -> Result<(), Errno> {
    let metadata = path
        .metadata()
        .map_err(|error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw))?;
    if metadata.is_dir() {
        return Err(Errno::EISDIR);
    }
    access(path, Access::EXEC_OK).map_err(|error| Errno::from_raw(error.raw_os_error()))
}

/// Makes a helper process start in `group`, with default signals, as a session leader that controls the terminal on its
/// standard input.
pub(crate) fn prepare_child(
    command: &mut Command,
    group: Option<&ManagedCgroup>,
) -> std::io::Result<()> {
    let open = |group: &ManagedCgroup| {
        std::fs::File::options().write(true).open(group.path().join("cgroup.procs"))
    };
    let mut processes = group.map(open).transpose()?;
    let prepare = move || {
        restore_signals();
        rustix::process::setsid()?;
        // Standard input is usually not a terminal.
        let _ = rustix::process::ioctl_tiocsctty(rustix::stdio::stdin());
        processes.as_mut().map_or(Ok(()), |file| file.write_all(b"0"))
    };
    // SAFETY: `prepare` only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(prepare) };
    Ok(())
}

/// The shim blocks the signals that it reads from a descriptor, and Rust's start-up code ignores SIGPIPE; a program
/// would inherit both.
fn restore_signals() {
    let _ = SigSet::empty().thread_set_mask();
    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    for signal in Signal::iterator() {
        if signal != Signal::SIGKILL && signal != Signal::SIGSTOP {
            // SAFETY: the default disposition runs no code of ours, so nothing can be interrupted at a bad moment.
            let _ = unsafe { sigaction(signal, &default) };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn program_of_another_architecture_is_not_run_as_a_script() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("program");
        // An incomplete ELF header, which the kernel rejects like a foreign one. A shell would end the test with
        // code 1.
        fs::write(&path, b"\x7fELF\nexit 1\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
        let file = CString::new(path.as_os_str().as_bytes()).unwrap();
        let invocation = Invocation { args: vec![file.clone()], file, env: Vec::new() };
        let expected = format!("exec {}: exec format error", path.display());
        assert_eq!(invocation.execute(), (expected, 255));
    }

    #[test]
    fn program_is_found_as_execvp_finds_it() {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("tool");
        fs::write(&program, "").unwrap();
        let path = format!("/nonexistent:{}", folder.path().display());
        fs::set_permissions(&program, fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(find("tool", &path), Err(ProgramError::Access(Errno::EACCES)));
        fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(find("tool", &path), Ok(program));
        let message = |program| find(program, &path).unwrap_err().to_string();
        assert_eq!(message("nosuchtool"), "executable file not found in $PATH");
        assert_eq!(message("/no/such"), "No such file or directory");
        assert_eq!(message("/tmp"), "Is a directory");
    }
}
