//! Layer stacks are mounted with overlayfs, and compared with the trees that `umoci unpack` and GNU tar produce.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use rustix::mount::{
    MountFlags, MountPropagationFlags, OpenTreeFlags, mount, mount_change, open_tree,
};
use serde_json::json;
use tar::EntryType;

use super::*;
use crate::unpack::tests::{Layer, attribute, pax_record};

const INODE_OF: &str = " inode of ";
const XATTRS: [&str; 3] = ["user.a", "user.b", "system.posix_acl_access"];

struct Fixture {
    directory: tempfile::TempDir,
    store: Store,
}

/// A detached overlay mount, which disappears with its descriptor.
struct Overlay(OwnedFd);

impl Overlay {
    fn path(&self, path: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{path}", self.0.as_raw_fd()).into()
    }
}

impl Fixture {
    fn new() -> Self {
        // On tmpfs, syncing each layer costs nothing.
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        Self { store: Store::open(directory.path().join("store")).unwrap(), directory }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.directory.path().join(path)
    }

    fn run(&self, command: &str) -> Result<Vec<u8>, String> {
        let words: Vec<_> = command.split_whitespace().collect();
        let output = Command::new(words[0]).args(&words[1..]).current_dir(self.path("")).output();
        let output = output.expect(command);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(output.stdout).ok_or(error)
    }

    fn unpack(&self, layers: &[Vec<u8>]) -> Vec<Digest> {
        let diff_ids: Vec<_> = layers.iter().map(|layer| Digest::of(layer)).collect();
        let stack = LayerStack::new(&self.store, &diff_ids);
        for (index, layer) in layers.iter().enumerate() {
            stack.unpack(index, &layer[..], layer.len() as u64, &Limits::default(), None).unwrap();
        }
        stack.finish().unwrap()
    }

    /// Uses mount(2), which also works before Linux 6.8. Short symbolic links make the options fit in a page.
    fn mount(&self, layers: &[Vec<u8>]) -> Overlay {
        let directories = self.store.lower_directories(&self.unpack(layers));
        let scratch = self.store.unpacking().unwrap();
        let mount_privately = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
            std::env::set_current_dir(&scratch).unwrap();
            let names: Vec<_> = (0..directories.len()).map(|index| index.to_string()).collect();
            for (directory, name) in directories.iter().zip(&names) {
                std::os::unix::fs::symlink(directory, name).unwrap();
            }
            for name in ["upper", "work", "root"] {
                fs::rename(self.store.unpacking().unwrap(), name).unwrap();
            }
            let options = format!("lowerdir={},upperdir=upper,workdir=work", names.join(":"));
            let options = std::ffi::CString::new(options).unwrap();
            mount("overlay", "root", "overlay", MountFlags::empty(), options.as_c_str()).unwrap();
            let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
            Overlay(open_tree(rustix::fs::CWD, "root", flags).unwrap())
        };
        std::thread::scope(|scope| scope.spawn(mount_privately).join().unwrap())
    }

    fn umoci(&self, layers: &[Vec<u8>]) -> Result<BTreeMap<PathBuf, String>, String> {
        fs::create_dir_all(self.path("oci/blobs/sha256")).unwrap();
        let put = |kind: &str, bytes: &[u8]| {
            let digest = Digest::of(bytes);
            fs::write(self.path("oci/blobs/sha256").join(digest.hex()), bytes).unwrap();
            json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": bytes.len()})
        };
        let layers: Vec<_> = layers.iter().map(|layer| put("layer.v1.tar", layer)).collect();
        let ids: Vec<_> = layers.iter().map(|layer| &layer["digest"]).collect();
        let config = json!({"os": "linux", "architecture": "amd64", "rootfs": {"type": "layers", "diff_ids": ids}});
        let config = put("config.v1+json", config.to_string().as_bytes());
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        let mut manifest = put("manifest.v1+json", manifest.to_string().as_bytes());
        manifest["annotations"] = json!({"org.opencontainers.image.ref.name": "latest"});
        let index = json!({"schemaVersion": 2, "manifests": [manifest]});
        fs::write(self.path("oci/index.json"), index.to_string()).unwrap();
        fs::write(self.path("oci/oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
        let _ = fs::remove_dir_all(self.path("bundle"));
        self.run("umoci unpack --image oci bundle")?;
        Ok(describe(&self.path("bundle/rootfs")))
    }
}

/// Describes every file below `root`. Directory times are omitted, because unlisted directories get the time of
/// unpacking.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut files, mut inodes) = (BTreeMap::new(), BTreeMap::new());
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(root.join(&directory)).unwrap();
        let mut names: Vec<_> = entries.map(|it| directory.join(it.unwrap().file_name())).collect();
        names.sort();
        for name in names {
            let path = root.join(&name);
            let found = fs::symlink_metadata(&path).expect("every listed entry exists");
            let xattrs = (!found.is_symlink()).then(|| XATTRS.map(|name| attribute(&path, name)));
            let mut text = format!("{:o} {}:{} {xattrs:?}", found.mode(), found.uid(), found.gid());
            if found.is_dir() {
                pending.push(name.clone());
            } else {
                let first_name = inodes.entry(found.ino()).or_insert_with(|| name.clone());
                let content = found.is_file().then(|| Digest::of(&fs::read(&path).unwrap()));
                let (time, target) = (found.mtime(), fs::read_link(&path).ok());
                text += &format!(" {time} {target:?} {content:?}{INODE_OF}{first_name:?}");
            }
            files.insert(name, text);
        }
    }
    files
}

#[derive(Clone, Debug)]
enum Change {
    File,
    Directory,
    Fifo,
    Symlink(String),
    /// A hard link to a file, FIFO or symbolic link that this layer or a lower one contains.
    Hardlink(Index),
    Whiteout,
    Opaque,
}

/// A change, its path, and a seed for its attributes.
type Entry = (Change, String, u8);

fn layers() -> impl Strategy<Value = Vec<Vec<Entry>>> {
    // Few names, so that entries often collide.
    let path = || {
        prop::collection::vec(select(vec!["a", "b", "c"]), 1..4).prop_map(|names| names.join("/"))
    };
    let target = (select(vec!["", "/", "../", "./../../"]), path());
    let change = prop_oneof![
        4 => Just(Change::File),
        4 => Just(Change::Directory),
        1 => Just(Change::Fifo),
        3 => target.prop_map(|(start, path)| Change::Symlink(format!("{start}{path}"))),
        2 => any::<Index>().prop_map(Change::Hardlink),
        3 => Just(Change::Whiteout),
        1 => Just(Change::Opaque),
    ];
    prop::collection::vec(prop::collection::vec((change, path(), any::<u8>()), 0..6), 2..7)
}

fn archive(entries: &[Entry], link_targets: &mut Vec<String>) -> Vec<u8> {
    let mut layer = Layer::new();
    for (change, path, seed) in entries {
        let add = |layer: Layer, kind, path: &str, link: &str, content: &[u8]| {
            layer.entry(kind, path, link, content, |header| {
                header.set_mode([0o644, 0o4755, 0o1777, 0o2750, 0][usize::from(seed % 5)]);
                header.set_uid((seed % 7).into());
                header.set_gid(u64::from(*seed) << 20);
                header.set_mtime(u64::from(*seed) + 1);
            })
        };
        let xattr =
            pax_record(&format!("SCHILY.xattr.{}", XATTRS[usize::from(seed % 2)]), &[*seed]);
        // Most files get a name that is never a parent, since umoci rejects a path through a file.
        let file = if seed % 3 == 0 { path.clone() } else { format!("{path}.txt") };
        layer = match change {
            Change::File => add(layer.pax(&xattr), EntryType::Regular, &file, "", &[*seed]),
            Change::Directory => add(layer.pax(&xattr), EntryType::Directory, path, "", b""),
            Change::Fifo => add(layer, EntryType::Fifo, &file, "", b""),
            Change::Symlink(target) => add(layer, EntryType::Symlink, path, target, b""),
            Change::Hardlink(_) if link_targets.is_empty() => layer,
            Change::Hardlink(index) => {
                layer.link(EntryType::Link, &file, &link_targets[index.index(link_targets.len())])
            }
            Change::Whiteout => {
                let hidden = if seed % 2 == 0 { path } else { &file };
                let (parent, name) = hidden.rsplit_once('/').unwrap_or((".", hidden));
                layer.file(&format!("{parent}/.wh.{name}"), "")
            }
            // umoci ignores a marker whose directory is missing. The directory is listed twice, because the first entry
            // may replace a symbolic link that the path leads through, after which the path has another location.
            Change::Opaque => {
                layer.folder(path).folder(path).file(&format!("{path}/.wh..wh..opq"), "")
            }
        };
        match change {
            Change::File | Change::Fifo => link_targets.push(file),
            Change::Symlink(_) => link_targets.push(path.clone()),
            _ => {}
        }
    }
    layer.bytes()
}

proptest! {
    #[test]
    fn random_stacks_match_umoci(entries in layers(), repeated: Option<Index>) {
        let mut link_targets = Vec::new();
        let mut layers: Vec<_> = entries.iter().map(|it| archive(it, &mut link_targets)).collect();
        let repeated = repeated.map(|index| index.get(&layers).clone());
        layers.extend(repeated);
        let fixture = Fixture::new();
        // Compares the longest prefix that umoci accepts: a random layer may contain a link loop or a dangling hard
        // link.
        let mut expected = loop {
            match fixture.umoci(&layers) {
                Ok(tree) => break tree,
                Err(error) => prop_assert!(error.contains("unpack entry") && layers.pop().is_some(), "{error}"),
            }
        };
        let mut actual = describe(&fixture.mount(&layers).path(""));
        // A repeated layer is stored once, so its files stay hard-linked where umoci creates equal copies.
        if (0..layers.len()).any(|index| layers[..index].contains(&layers[index])) {
            for text in actual.values_mut().chain(expected.values_mut()) {
                text.truncate(text.find(INODE_OF).unwrap_or(text.len()));
            }
        }
        prop_assert_eq!(actual, expected);
    }
}

#[test]
fn unusual_entries_match_umoci() {
    let base = || Layer::new().file("usr/lib/libc", "c").symlink("lib", "/usr/lib").file("d/x", "");
    let acl = b"\x02\0\0\0\x01\0\x06\0\0\0\0\0\x02\0\x04\0\x07\0\0\0\x04\0\x04\0\0\0\0\0\x10\0\x04\0\0\0\0\0\x20\0\x04\0\0\0\0\0";
    let sized =
        |kind, link| Layer::new().entry(kind, "n", link, b"", |header| header.set_size(4096));
    let mut signed = Layer::new().file("é", "").bytes();
    let sum = tar::Header::from_byte_slice(&signed[..512]).cksum().unwrap() - 2 * 256;
    signed[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    let unpadded = Layer::new().file("n", "abc").bytes()[..515].to_vec();
    let layers = [
        Layer::new().file("lib/extra", "").link(EntryType::Link, "n", "lib/libc"),
        Layer::new().file("d/own", "").file(".wh..wh..opq", ""),
        Layer::new().file("d/.wh.x", "").file("d/.wh..wh..opq", ""),
        Layer::new().file(".wh.d", "").file("d/new", "").file(".wh..wh.plnk", ""),
        Layer::new().file("d/.wh.x", "").file(".wh.d", "").file(".wh.d", ""),
        Layer::new().file("lib/.wh.libc", "").file("usr/.wh..wh..opq", ""),
        Layer::new().folder("n").file("n/.wh.absent", ""),
        Layer::new().file("d/../n", "").file("/../m", ""),
        Layer::new().pax(&[pax_record("path", b""), pax_record("uid", b"")].concat()).file("n", ""),
        Layer::new().pax(&pax_record("SCHILY.xattr.system.posix_acl_access", acl)).file("n", ""),
        Layer::new()
            .entry(EntryType::Regular, "n", "", b"", |it| it.as_old_mut().mtime = [0xff; 12]),
        Layer::new().entry(EntryType::Symlink, "n", "d", b"", |it| it.set_uid(u32::MAX.into())),
        sized(EntryType::Directory, "").file("next", ""),
        sized(EntryType::Link, "d/x").file("next", ""),
    ];
    let all = layers.map(Layer::bytes).into_iter().chain([signed, unpadded, Vec::new()]);
    for (case, layer) in all.enumerate() {
        let (fixture, layers) = (Fixture::new(), [base().bytes(), layer]);
        assert_eq!(
            Ok(describe(&fixture.mount(&layers).path(""))),
            fixture.umoci(&layers),
            "{case}"
        );
    }
}

/// Podium creates the parents of every entry, including a marker. umoci does so only if the layer lists them.
#[test]
fn opaque_marker_implies_its_directory_after_a_link_on_its_path_is_replaced() {
    let base = || Layer::new().symlink("a/c/b", "/c").symlink("c", "a/c").bytes();
    let implied = Layer::new().folder("c/b/b").file("c/b/b/.wh..wh..opq", "");
    let listed = archive(&[(Change::Opaque, "c/b/b".to_owned(), 0)], &mut Vec::new());
    let fixture = Fixture::new();
    let actual = describe(&fixture.mount(&[base(), implied.bytes()]).path(""));
    assert!(actual.contains_key(Path::new("a/c/b/b")));
    assert_eq!(Ok(actual), fixture.umoci(&[base(), listed]));
}

#[test]
fn gnu_tar_formats_reproduce_their_source() {
    let fixture = Fixture::new();
    let directory = fixture.path("source").join("d".repeat(90));
    fs::create_dir_all(&directory).unwrap();
    let sparse = File::create(directory.join("f".repeat(90))).unwrap();
    // Enough extents for a map of several blocks.
    (1..60).for_each(|extent| sparse.write_all_at(b"data", extent * 8192).unwrap());
    sparse.set_len(600_000).unwrap();
    File::create(directory.join("hole")).unwrap().set_len(10_000).unwrap();
    for options in [
        "--format=ustar",
        "--format=oldgnu --sparse --label=volume",
        "--format=gnu --sparse --incremental",
        "--format=pax --sparse --sparse-version=0.0",
        "--format=pax --sparse --sparse-version=0.1",
        "--format=pax --sparse --sparse-version=1.0 --pax-option=comment=global",
    ] {
        let root = fixture.mount(&[fixture.run(&format!("tar -c {options} -C source .")).unwrap()]);
        assert_eq!(describe(&root.path("")), describe(&fixture.path("source")), "{options}");
    }
}

#[test]
fn sparse_file_of_a_terabyte_stays_sparse() {
    let fixture = Fixture::new();
    File::create(fixture.path("lastlog")).unwrap().write_all_at(b"x", 1 << 40).unwrap();
    let root = fixture.mount(&[fixture.run("tar -c --format=pax --sparse lastlog").unwrap()]);
    let found = fs::metadata(root.path("lastlog")).unwrap();
    assert_eq!(found.len(), (1 << 40) + 1);
    assert!(found.blocks() < 10_000);
}

#[test]
fn device_nodes_are_skipped_and_hide_lower_files() {
    let base = Layer::new().file("dev/null", "").file("removed", "");
    let devices = Layer::new()
        .entry(EntryType::Char, "dev/null", "", b"", |it| it.set_device_major(1).unwrap())
        .entry(EntryType::Block, "dev/sda", "", b"", |it| it.set_device_major(8).unwrap())
        .link(EntryType::Link, "dev/root", "dev/sda")
        .link(EntryType::Char, "removed", "");
    let fixture = Fixture::new();
    let files = describe(&fixture.mount(&[base.bytes(), devices.bytes()]).path(""));
    assert_eq!(files.into_keys().collect::<Vec<_>>(), [PathBuf::from("dev")]);
}

#[test]
fn images_with_zero_and_with_the_maximum_number_of_layers_mount() {
    for count in [0, LAYERS_MAX] {
        let layers: Vec<_> =
            (0..count).map(|it| Layer::new().file(&it.to_string(), "").bytes()).collect();
        let fixture = Fixture::new();
        assert_eq!(describe(&fixture.mount(&layers).path("")).len(), count);
    }
}

#[test]
fn layer_is_shared_between_base_images_only_if_independent_of_lower_layers() {
    let fixture = Fixture::new();
    let on = |base: Layer| {
        let listed = Layer::new().folder("app").file("app/x", "");
        fixture.unpack(&[base, Layer::new().file("lib/x", ""), listed].map(Layer::bytes))
    };
    let (one, two) = (on(Layer::new().folder("lib")), on(Layer::new().symlink("lib", "usr")));
    assert!(fixture.store.layer(&one[1]).join("lib/x").exists());
    assert!(fixture.store.layer(&two[1]).join("usr/x").exists());
    assert_eq!(one[2], two[2]);
}

#[test]
fn layer_unpacked_by_older_release_is_kept_but_not_reused_for_new_images() {
    let fixture = Fixture::new();
    let layers =
        [Layer::new().symlink("lib", "usr"), Layer::new().file("lib/x", "")].map(Layer::bytes);
    let id = Digest::of(&layers[1]);
    fs::create_dir_all(fixture.store.layer(&id).join("lib")).unwrap();
    fs::write(fixture.store.layer(&id).join("lib/x"), "").unwrap();
    fs::write(fixture.path("store/implied").join(id.hex()), "lib\0").unwrap();
    assert!(fixture.mount(&layers).path("usr/x").exists());
    assert!(fixture.store.is_intact(&id).unwrap());
}

#[test]
fn checksum_of_a_layer_without_holes_is_stable() {
    let fixture = Fixture::new();
    let ids = fixture.unpack(&[Layer::new().file("x", &"\0".repeat(100_000)).bytes()]);
    let sum = fs::read_to_string(fixture.path("store/sums").join(ids[0].hex())).unwrap();
    // With another value, an upgrade or a rollback would discard every stored layer.
    assert_eq!(sum, r#""sha256:dd0452e20f52f9995fe06b44b92ef24b93b2451cf4ff0d7862f5cc50ac220d6d""#);
}
