//! Shares directories of the host with a QEMU machine, through one virtiofsd each.

use std::fmt::Write as _;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use rustix::process::{Resource, geteuid, getrlimit};

use super::Vm;
use crate::process::Child;

/// The separate project's program, and that of QEMU before version 8. Both take the same options.
const PROGRAMS: [&str; 2] = ["/usr/libexec/virtiofsd", "/usr/lib/qemu/virtiofsd"];

fn format_tag(position: usize) -> String {
    format!("mount{position}")
}

impl Vm {
    /// Returns QEMU's options, and writes the list that tells `init` where to mount each tag.
    pub(super) fn virtiofs_arguments(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        if self.options.mounts.is_empty() {
            return Ok(Vec::new());
        }
        // virtiofsd reads and writes the guest's memory.
        let memory = format!(
            "memory-backend-memfd,id=memory,size={}M,share=on",
            self.options.memory_mebibytes
        );
        let mut arguments =
            vec![("-object", memory), ("-machine", "memory-backend=memory".to_owned())];
        let mut list = String::new();
        for (position, mount) in self.options.mounts.iter().enumerate() {
            let tag = format_tag(position);
            writeln!(
                list,
                "{tag} {} {}",
                if mount.is_read_only { "ro" } else { "rw" },
                mount.target.display()
            )?;
            arguments.push((
                "-chardev",
                format!("socket,id={tag},path={}", self.socket(&tag).display()),
            ));
            arguments.push(("-device", format!("vhost-user-fs-pci,chardev={tag},tag={tag}")));
        }
        let file = self.folder.join("mounts");
        fs::write(&file, list)?;
        arguments.push(("-fw_cfg", format!("name=opt/podium/mounts,file={}", file.display())));
        Ok(arguments)
    }

    /// Starts the servers, which log to QEMU's `log`.
    pub(super) fn start_virtiofs(&self, log: &fs::File) -> anyhow::Result<Vec<Child>> {
        let mut servers = Vec::new();
        for (position, mount) in self.options.mounts.iter().enumerate() {
            let socket = self.socket(&format_tag(position));
            // That of the last boot is still there.
            let _ = fs::remove_file(&socket);
            let listener = OwnedFd::from(UnixListener::bind(&socket)?);
            let mut command = describe_server(&mount.source)?;
            command.stdin(listener).stdout(Stdio::null()).stderr(log.try_clone()?);
            servers.push(
                Child::spawn(command)
                    .with_context(|| format!("share {}", mount.source.display()))?,
            );
        }
        Ok(servers)
    }
}

/// Returns a command that serves a directory on the socket that is its standard input.
fn describe_server(source: &Path) -> anyhow::Result<Command> {
    let source = format_source_option(source)?;
    let program = PROGRAMS.into_iter().find(|path| Path::new(path).exists());
    let program = program.context("--mount needs the package virtiofsd")?;
    let mut command = Command::new(program);
    if !geteuid().is_root() {
        // In a user namespace it may call chroot, and what the machine's root creates belongs to the user.
        command = Command::new("unshare");
        command.args(["--map-root-user", program]);
    }
    command.args(["--fd=0", "-o", &source, "-o", "sandbox=chroot"]);
    // It keeps a descriptor for each file that the guest knows, and its default limit may exceed the hard one.
    command
        .args(getrlimit(Resource::Nofile).maximum.map(|limit| format!("--rlimit-nofile={limit}")));
    Ok(command)
}

/// virtiofsd would resolve a relative path in `/`, and end the path at a comma. Either would share another directory.
fn format_source_option(source: &Path) -> anyhow::Result<String> {
    let path = source.to_str().filter(|path| path.starts_with('/') && !path.contains([',', '\\']));
    let path = path.with_context(|| format!("--mount: virtiofsd cannot share {}; rename it so that its path has no comma or backslash", source.display()))?;
    Ok(format!("source={path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_that_virtiofsd_would_misread_is_refused() {
        assert_eq!(format_source_option(Path::new("/a b/c")).unwrap(), "source=/a b/c");
        for path in [".", "/a,b", "/a\\b"] {
            assert!(format_source_option(Path::new(path)).is_err(), "{path}");
        }
    }
}
