//! What is wrong with versions that must not stay, and what the machine has to say about it.

use anyhow::Context as _;
use podium_image::derive::faulty::{ends, hanging_driver, hangs, occupies};
use podium_image::derive::{Change, Damage};
use podium_image::newc::{Node, Tree};
use podium_qemu_tests::versions::Original;

/// A version that does not serve.
pub(crate) struct Case {
    /// What is wrong with it.
    pub(crate) name: &'static str,
    pub(crate) make: fn(&Original) -> anyhow::Result<Change>,
    /// How often it is tried. Three times is the rule; what takes minutes is tried once.
    pub(crate) tries: u16,
    /// Words of the reason that the machine keeps.
    pub(crate) why: &'static str,
    pub(crate) around: Around,
}

/// What is wrong besides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Around {
    Nothing,
    /// Only half of the file is on the disk.
    FileIsCutOff,
    /// Nothing is free on STATE but what is reserved.
    StateIsFull,
    /// The machine does not reach the voter, which leads.
    CableIsCut,
}

const USUAL: Case =
    Case { name: "", make: |_| Ok(Change::default()), tries: 1, why: "", around: Around::Nothing };

pub(crate) const CASES: [Case; 14] = [
    Case {
        name: "its kernel panics",
        make: |_| Ok(line("rdinit=/none panic=1")),
        tries: 3,
        why: "panic: VFS: Unable to mount root fs",
        ..USUAL
    },
    Case {
        name: "its file is cut off",
        why: "its file is damaged",
        around: Around::FileIsCutOff,
        ..USUAL
    },
    Case {
        name: "its initramfs does not unpack",
        make: |_| Ok(Change { damage: Some(Damage::Initramfs), ..line("panic=1") }),
        why: "panic: VFS: Unable to mount root fs",
        ..USUAL
    },
    Case {
        name: "`init` ends at once",
        make: |original| changed(original, |root| put(root, "init", ends(1))),
        why: "panic: Attempted to kill init!",
        ..USUAL
    },
    // PID 1 waits for it.
    Case {
        name: "the disk's driver hangs",
        make: |original| changed(original, |root| hang(root, "virtio_blk")),
        why: "the watchdog reset it",
        ..USUAL
    },
    // A child of PID 1 waits for it, and PID 1 for the child.
    Case {
        name: "a driver that pods need hangs",
        make: |original| changed(original, |root| hang(root, "overlay")),
        why: "the watchdog reset it",
        ..USUAL
    },
    // PID 1 goes on meanwhile.
    Case {
        name: "a driver that other machines make necessary hangs",
        make: |original| changed(original, |root| hang(root, "vxlan")),
        why: "not blessed",
        ..USUAL
    },
    Case {
        name: "a driver that pods need hangs, and STATE is full",
        make: |original| changed(original, |root| hang(root, "overlay")),
        why: "the watchdog reset it",
        around: Around::StateIsFull,
        ..USUAL
    },
    Case {
        name: "`node` ends again and again",
        make: |original| changed(original, |root| put(root, "node", ends(1))),
        why: "not blessed: the node has ended",
        ..USUAL
    },
    Case {
        name: "`node` hangs",
        make: |original| changed(original, |root| put(root, "node", hangs())),
        why: "not blessed: the node is silent",
        ..USUAL
    },
    // Without cookies, and with a negative number of connections that may be waiting for their first answer, the kernel takes none.
    Case {
        name: "the API is silent",
        make: |_| {
            let settings = ["tcp_syncookies=0", "tcp_max_syn_backlog=-8"];
            Ok(line(&settings.map(|it| format!("sysctl.net.ipv4.{it}")).join(" ")))
        },
        why: "not blessed: the API does not answer",
        ..USUAL
    },
    Case {
        name: "the cluster's names are silent",
        make: |original| {
            changed(original, |root| {
                let node = root.remove("node").context("no node")?;
                root.insert("node-itself".to_owned(), node);
                put(root, "node", occupies(53, "/node-itself"))
            })
        },
        why: "not blessed: the cluster's names are not answered",
        ..USUAL
    },
    Case {
        name: "the link's driver is missing",
        make: |original| {
            changed(original, |root| {
                root.remove("lib/modules/virtio_net.ko").map(drop).context("no such driver")
            })
        },
        why: "not blessed",
        ..USUAL
    },
    Case {
        name: "it never catches up",
        why: "not blessed: it does not have the cluster's state",
        around: Around::CableIsCut,
        ..USUAL
    },
];

/// More words for the kernel.
fn line(words: &str) -> Change {
    Change { command_line: words.to_owned(), ..Change::default() }
}

/// Another root file system.
fn changed(
    original: &Original,
    change: impl FnOnce(&mut Tree) -> anyhow::Result<()>,
) -> anyhow::Result<Change> {
    let mut root = original.root()?;
    change(&mut root)?;
    Ok(Change { root: Some(root), ..Change::default() })
}

fn put(root: &mut Tree, path: &str, program: Vec<u8>) -> anyhow::Result<()> {
    root.insert(path.to_owned(), Node::File(0o755, program));
    Ok(())
}

fn hang(root: &mut Tree, driver: &str) -> anyhow::Result<()> {
    let file = root.get_mut(&format!("lib/modules/{driver}.ko"));
    let Some(Node::File(_, bytes)) = file else { anyhow::bail!("there is no driver {driver}") };
    *bytes = hanging_driver(bytes)?;
    Ok(())
}
