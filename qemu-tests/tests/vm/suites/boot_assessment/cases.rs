//! Boot assessment cases: broken OS versions and their expected failure reasons.

use anyhow::Context as _;
use podium_image::cpio::{Node, Tree};
use podium_image::derive::faulty::{
    blocks_port, crashes_on_sync, exits, hanging_driver, hanging_phase, hangs, phases_of,
};
use podium_image::derive::{Change, Corruption};
use podium_qemu_tests::versions::BaseImage;

const DNS_LISTEN_PORT: u16 = 4;

/// A broken OS version.
pub(crate) struct Case {
    /// Description of the defect.
    what: &'static str,
    /// The boot phase that fails, if known.
    phase: Option<String>,
    make: fn(&BaseImage, &Case) -> anyhow::Result<Change>,
    /// Boot attempts: normally three, or one for slow cases.
    pub(crate) tries: u16,
    /// Expected substring of the recorded failure reason.
    pub(crate) why: &'static str,
    pub(crate) around: ExtraFault,
}

impl Case {
    pub(crate) fn name(&self) -> String {
        match &self.phase {
            Some(phase) => format!("{} in the phase `{phase}`", self.what),
            None => self.what.to_owned(),
        }
    }

    /// Builds the version's OS image.
    pub(crate) fn image(&self, original: &BaseImage) -> anyhow::Result<Vec<u8>> {
        original.derive((self.make)(original, self)?)
    }
}

/// An additional fault in the environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExtraFault {
    Nothing,
    /// Only half of the file is on the disk.
    FileIsCutOff,
    /// STATE is full except for reserved blocks.
    StateIsFull,
    /// The machine cannot reach the leader.
    CableIsCut,
}

const USUAL: Case = Case {
    what: "",
    phase: None,
    make: |_, _| Ok(Change::default()),
    tries: 1,
    why: "",
    around: ExtraFault::Nothing,
};

const NODE_ITSELF: &str = "/node-itself";
/// The last phase in which no watchdog is armed.
const UNGUARDED_UNTIL: &str = "watchdog";

/// Returns [`CASES`] plus one case for each boot phase of the image.
pub(crate) fn all(original: &BaseImage) -> anyhow::Result<Vec<Case>> {
    let phases = phases_of(file(&mut original.root()?, "init")?)?;
    let last = phases.iter().position(|it| it == UNGUARDED_UNTIL).context(UNGUARDED_UNTIL)?;
    let hangs = phases.into_iter().enumerate().map(|(number, phase)| Case {
        what: "`init` hangs",
        phase: Some(phase),
        make: |original, case| {
            changed(original, |root| {
                let init = file(root, "init")?;
                *init = hanging_phase(init, case.phase.as_deref().context("no phase")?)?;
                Ok(())
            })
        },
        why: if number <= last { "init hung before" } else { "the watchdog reset it" },
        ..USUAL
    });
    Ok(CASES.into_iter().chain(hangs).collect())
}

const CASES: [Case; 15] = [
    Case {
        what: "its kernel panics",
        make: |_, _| Ok(line("rdinit=/none panic=1")),
        tries: 3,
        why: "panic: VFS: Unable to mount root fs",
        ..USUAL
    },
    Case {
        what: "its file is cut off",
        why: "its file is damaged",
        around: ExtraFault::FileIsCutOff,
        ..USUAL
    },
    Case {
        what: "its initramfs does not unpack",
        make: |_, _| Ok(Change { damage: Some(Corruption::Initramfs), ..line("panic=1") }),
        why: "panic: VFS: Unable to mount root fs",
        ..USUAL
    },
    Case {
        what: "`init` ends at once",
        make: |original, _| changed(original, |root| put(root, "init", exits(1))),
        why: "panic: Attempted to kill init!",
        ..USUAL
    },
    // This fault blocks PID 1.
    Case {
        what: "the disk's driver hangs",
        make: |original, _| changed(original, |root| hang(root, "virtio_blk")),
        why: "the watchdog reset it",
        ..USUAL
    },
    // This fault blocks a child that PID 1 waits for.
    Case {
        what: "a driver that pods need hangs",
        make: |original, _| changed(original, |root| hang(root, "overlay")),
        why: "the watchdog reset it",
        ..USUAL
    },
    // This fault does not block PID 1.
    Case {
        what: "a driver that other machines make necessary hangs",
        make: |original, _| changed(original, |root| hang(root, "vxlan")),
        why: "not blessed: the boot phase `late` has not finished",
        ..USUAL
    },
    Case {
        what: "a driver that pods need hangs, and STATE is full",
        make: |original, _| changed(original, |root| hang(root, "overlay")),
        why: "the watchdog reset it",
        around: ExtraFault::StateIsFull,
        ..USUAL
    },
    Case {
        what: "`node` ends again and again",
        make: |original, _| changed(original, |root| put(root, "node", exits(1))),
        why: "not blessed: the node has ended",
        ..USUAL
    },
    // No version migrates the store at startup. This simulates a migration that panics after writing and before syncing.
    Case {
        what: "`node` dies whenever it writes to the store",
        make: |original, _| {
            changed(original, |root| before_node(root, crashes_on_sync(NODE_ITSELF)))
        },
        why: "not blessed: the node has ended",
        ..USUAL
    },
    Case {
        what: "`node` hangs",
        make: |original, _| changed(original, |root| put(root, "node", hangs())),
        why: "not blessed: the node is silent",
        ..USUAL
    },
    // Without SYN cookies and with a negative SYN backlog, the kernel accepts no connections.
    Case {
        what: "the API is silent",
        make: |_, _| {
            let settings = ["tcp_syncookies=0", "tcp_max_syn_backlog=-8"];
            Ok(line(&settings.map(|it| format!("sysctl.net.ipv4.{it}")).join(" ")))
        },
        why: "not blessed: the API does not answer",
        ..USUAL
    },
    Case {
        what: "the cluster's names are silent",
        make: |original, _| {
            changed(original, |root| before_node(root, blocks_port(DNS_LISTEN_PORT, NODE_ITSELF)))
        },
        why: "not blessed: cluster DNS does not respond",
        ..USUAL
    },
    Case {
        what: "the link's driver is missing",
        make: |original, _| {
            changed(original, |root| {
                root.remove("lib/modules/virtio_net.ko").map(drop).context("no such driver")
            })
        },
        why: "not blessed",
        ..USUAL
    },
    Case {
        what: "it never catches up",
        why: "not blessed: the node has not synced the cluster state",
        around: ExtraFault::CableIsCut,
        ..USUAL
    },
];

/// Returns a change that adds kernel parameters.
fn line(words: &str) -> Change {
    Change { command_line: words.to_owned(), ..Change::default() }
}

/// Returns a change that modifies the root file system.
fn changed(
    original: &BaseImage,
    change: impl FnOnce(&mut Tree) -> anyhow::Result<()>,
) -> anyhow::Result<Change> {
    let mut root = original.root()?;
    change(&mut root)?;
    Ok(Change { root: Some(root), no_lockdown: true, ..Change::default() })
}

fn put(root: &mut Tree, path: &str, program: Vec<u8>) -> anyhow::Result<()> {
    root.insert(path.to_owned(), Node::File(0o755, program));
    Ok(())
}

/// Replaces `node` with a wrapper, and moves the real binary to [`NODE_ITSELF`].
fn before_node(root: &mut Tree, program: Vec<u8>) -> anyhow::Result<()> {
    let node = std::mem::replace(file(root, "node")?, program);
    put(root, NODE_ITSELF.trim_start_matches('/'), node)
}

fn hang(root: &mut Tree, driver: &str) -> anyhow::Result<()> {
    let driver = file(root, &format!("lib/modules/{driver}.ko"))?;
    *driver = hanging_driver(driver)?;
    Ok(())
}

fn file<'a>(root: &'a mut Tree, path: &str) -> anyhow::Result<&'a mut Vec<u8>> {
    match root.get_mut(path) {
        Some(Node::File(_, bytes)) => Ok(bytes),
        Some(_) | None => anyhow::bail!("the image has no file {path}"),
    }
}
