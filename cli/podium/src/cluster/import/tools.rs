//! The shell commands that read and write a volume in a temporary pod. They run in the volume's directory.
//!
//! BusyBox's tar loses large owner IDs, holes and extended attributes. So the pods run this program, which is static,
//! or else GNU tar.

use anyhow::Context as _;
use serde_json::Value;

use crate::cluster::helper_pod::Helper;
use crate::cluster::helper_pod::exec::{Exec, Input};

/// Keeps the connection from timing out while a command prints nothing.
const HEARTBEAT: &str =
    "(while sleep 20 2>&-; do echo >&2; done) </dev/null >/dev/null & heartbeat=$!";
const UPLOAD_CHUNK_BYTES: usize = 32 << 10;
pub(super) const DEFAULT_IMAGE: &str = "busybox";
pub(super) const TAR_IMAGE: &str = "debian:stable-slim";
const PROGRAM: &str = "/tools/podium";
/// Prints something unless the volume is as good as new.
pub(super) const LIST_FILES: &str = "find . -mindepth 1 ! -path ./lost+found -print | head -n 1";
pub(super) const REMOVE_FILES: &str = "rm -rf ./* ./.[!.]* ./..?*";

const TAR: &str = "tar --numeric-owner --xattrs --xattrs-include='user.*' --xattrs-include='system.posix_acl_*' --xattrs-include=security.capability";
/// Makes the archive depend only on the files.
const TAR_CREATE: &str = "--create --file=- --format=posix --sort=name --pax-option=exthdr.name=%d/%f,delete=atime,delete=ctime";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tool {
    Podium,
    GnuTar,
}

impl Tool {
    /// Chooses the tool that all nodes of both clusters can run.
    pub(super) fn choose(nodes: &[Value]) -> Self {
        let is_portable = cfg!(all(target_os = "linux", target_feature = "crt-static"));
        let is_compatible = |node: &Value| {
            node["status"]["nodeInfo"]["architecture"] == podium_types::HOST_ARCHITECTURE
        };
        if is_portable && nodes.iter().all(is_compatible) { Self::Podium } else { Self::GnuTar }
    }

    /// Uploads this executable to the pod, or checks that the pod has GNU tar.
    pub(super) fn install(self, helper: &Helper<'_, '_>) -> anyhow::Result<()> {
        if self == Self::GnuTar {
            return helper
                .run("tar --version | grep GNU")
                .map(drop)
                .context("--helper-image needs GNU tar, because a node cannot run this program");
        }
        let program = std::fs::read("/proc/self/exe").context("cannot read this program")?;
        let script = format!("head -c {} >{PROGRAM} && chmod +x {PROGRAM}", program.len());
        let mut upload = helper.start(&script, Input::Counted)?;
        program.chunks(UPLOAD_CHUNK_BYTES).try_for_each(|chunk| upload.write_input(chunk))?;
        upload.wait().map(drop).context("cannot copy this program to the temporary pod")
    }

    /// Writes the files to standard output.
    pub(super) fn format_pack(self) -> String {
        match self {
            Self::Podium => format!("{PROGRAM} volume-files pack"),
            // Exit code 1 means that a file has changed, which the digest shows too.
            Self::GnuTar => format!("{TAR} {TAR_CREATE} --sparse . || [ $? = 1 ]"),
        }
    }

    /// Reads the files from standard input, and syncs them.
    pub(super) fn format_unpack(self) -> String {
        match self {
            Self::Podium => format!("{PROGRAM} volume-files unpack"),
            // Messages are held back, because nothing reads them during the copy.
            Self::GnuTar => format!(
                r#"out=$({TAR} --extract --preserve-permissions --file=- 2>&1 && sync -f .) || {{ echo "$out" | tail -n 3 >&2; exit 1; }}"#
            ),
        }
    }

    /// Prints a digest of the files and their metadata.
    pub(super) fn format_digest(self) -> String {
        match self {
            Self::Podium => format!("{PROGRAM} volume-files digest"),
            // A failure gives a digest that matches no other.
            Self::GnuTar => {
                format!("({TAR} {TAR_CREATE} . || cat /proc/sys/kernel/random/uuid) | sha256sum")
            }
        }
    }
}

impl Helper<'_, '_> {
    /// Starts a shell command in the volume.
    pub(super) fn start(&self, script: &str, input: Input) -> anyhow::Result<Exec> {
        let script = format!(
            "{HEARTBEAT}; (cd /data || exit; {script}); code=$?; kill $heartbeat; exit $code"
        );
        self.exec(&["sh", "-c", &script], input)
    }

    pub(super) fn run(&self, script: &str) -> anyhow::Result<String> {
        self.start(script, Input::None)?.wait()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::path::Path;

    use podium_volume_files::{Packer, clear_attributes, unpack};

    use super::{LIST_FILES, REMOVE_FILES, Tool};
    use crate::cluster::import::files::WHOLE_VOLUME;

    const FILL: &str = r#"mkdir -p db/empty ..odd; head -c 3000000 /dev/urandom >db/rows; ln db/rows hard; ln -s /missing link; mkfifo fifo
        truncate -s 8M sparse; echo end >>sparse; truncate -s 20M sparse; : >"$(printf '.a\nb\377')"
        [ "$(id -u)" != 0 ] || chown -hR 1000680000:999 .; chmod 4750 db/rows; chmod 2770 db; touch -hd '2001-02-03 04:05:06.789' link db ."#;

    fn run(directory: &Path, script: &str) -> String {
        let output = std::process::Command::new("sh")
            .args(["-ec", script])
            .current_dir(directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn read_stream(directory: &Path) -> Vec<u8> {
        let mut stream = Vec::new();
        Packer::new(&mut stream).pack(directory).unwrap();
        stream
    }

    #[test]
    fn podium_and_gnu_tar_copy_everything_and_verify_each_other() {
        let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [source, own, by_tar] = directories.each_ref().map(tempfile::TempDir::path);
        let set_attribute = |value: &[u8]| {
            rustix::fs::setxattr(
                source.join("db"),
                "user.checksum",
                value,
                rustix::fs::XattrFlags::empty(),
            )
            .unwrap();
        };
        run(source, FILL);
        set_attribute(b"\0\xff");
        let stream = read_stream(source);
        assert!(unpack(own, &stream[..stream.len() - 9], WHOLE_VOLUME).is_err());
        assert_ne!(run(own, LIST_FILES), "");
        assert_eq!(run(own, &format!("{REMOVE_FILES}; {LIST_FILES}")), "");
        clear_attributes(own).unwrap();
        unpack(own, &stream[..], WHOLE_VOLUME).unwrap();
        let tar = Tool::GnuTar;
        run(
            source,
            &format!(
                "({}) | (cd {}; {})",
                tar.format_pack(),
                by_tar.display(),
                tar.format_unpack()
            ),
        );
        let digest = run(source, &tar.format_digest());
        for copy in [own, by_tar] {
            assert!(read_stream(copy) == stream && run(copy, &tar.format_digest()) == digest);
            assert!(copy.join("sparse").metadata().unwrap().blocks() < 64);
        }
        set_attribute(b"other");
        assert!(read_stream(source) != stream && run(source, &tar.format_digest()) != digest);
    }
}
