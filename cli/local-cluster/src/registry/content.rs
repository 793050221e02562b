//! Small, reproducible container images for the local registry, built from Debian packages.
//!
//! Each image has one layer and is written as an OCI layout (image-spec 1.1, image-layout.md) for pushing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use podium_init::Architecture;
use serde_json::{Value, json};

use super::packages;
use crate::debian;

/// The one tag inside a layout.
pub const LAYOUT_TAG: &str = "image";

/// The name of Debian's Redis in the examples. A cluster without the local registry pulls the official image of the
/// same version.
pub const EXAMPLE_REDIS: &str = "redis:7.0.15-bookworm";

enum Node {
    Folder { mode: u32 },
    File { from: PathBuf, mode: u32 },
    Text { text: String },
    Link { to: String },
}

/// The definition of a container image.
pub struct Image {
    /// The repository, without a registry.
    pub name: &'static str,
    pub tags: &'static [&'static str],
    /// The default command.
    pub command: Vec<&'static str>,
    architecture: Architecture,
    folder: &'static str,
    nodes: BTreeMap<String, Node>,
}

/// OpenBSD netcat, because busybox's netcat supports only TCP.
const NETCAT_PACKAGES: [&str; 4] = ["netcat-openbsd", "libbsd0", "libc6", "libmd0"];
/// iputils ping, because busybox's ping cannot set the don't-fragment flag.
const PING_PACKAGES: [&str; 5] = ["iputils-ping", "libc6", "libcap2", "libidn2-0", "libunistring2"];
const IPERF_PACKAGES: [&str; 5] = ["iperf3", "libiperf0", "libsctp1", "libssl3", "libc6"];
/// Python and the libraries that an HTTPS client needs.
const PYTHON_PACKAGES: [&str; 9] = [
    "python3.11-minimal",
    "libpython3.11-minimal",
    "libpython3.11-stdlib",
    "libc6",
    "libexpat1",
    "libffi8",
    "libgcc-s1",
    "libssl3",
    "zlib1g",
];

/// Returns the images that the local registry preloads.
pub fn images(cache: &Path) -> anyhow::Result<Vec<Image>> {
    let official = Image { name: "library/redis", tags: &["7.0.15-bookworm"], ..redis(cache)? };
    Ok(vec![busybox(cache)?, redis(cache)?, official])
}

fn busybox(cache: &Path) -> anyhow::Result<Image> {
    let tree = packages::BUSYBOX.unpack(cache)?;
    let program = debian::resolve(&tree, "bin/busybox")?;
    let mut list = Command::new(&program);
    list.arg("--list");
    let applets = String::from_utf8(debian::run(list)?)?;
    let mut nodes = skeleton();
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        nodes.insert(format!("bin/{applet}"), Node::Link { to: "busybox".to_owned() });
    }
    nodes.insert("bin/busybox".to_owned(), Node::File { from: program, mode: 0o755 });
    Ok(Image {
        name: "library/busybox",
        tags: &["latest", "1.35"],
        command: vec!["sh"],
        architecture: Architecture::HOST,
        folder: "/",
        nodes,
    })
}

/// Test image with the busybox of any architecture. Not preloaded.
pub fn busybox_for(
    cache: &Path,
    name: &'static str,
    architecture: Architecture,
) -> anyhow::Result<Image> {
    let mut image = Image { name, tags: &["latest"], architecture, ..busybox(cache)? };
    if architecture != Architecture::HOST {
        let tree = debian::unpack_for(cache, "busybox-static", &["busybox-static"], architecture)?;
        let from = debian::resolve(&tree, "bin/busybox")?;
        image.nodes.insert("bin/busybox".to_owned(), Node::File { from, mode: 0o755 });
    }
    Ok(image)
}

/// Test image with busybox and OpenBSD netcat as `netcat`. Not preloaded.
pub fn netcat(cache: &Path) -> anyhow::Result<Image> {
    busybox_with(cache, "library/netcat", &NETCAT_PACKAGES, ("bin/nc.openbsd", "bin/netcat"))
}

/// Test image with busybox and iputils ping as `iputils-ping`. Not preloaded.
pub fn ping(cache: &Path) -> anyhow::Result<Image> {
    busybox_with(cache, "library/ping", &PING_PACKAGES, ("bin/ping", "bin/iputils-ping"))
}

/// Test image with busybox and bash, which opens connections without forking. Not preloaded.
pub fn static_bash(cache: &Path) -> anyhow::Result<Image> {
    busybox_with(cache, "library/static-bash", &["bash-static"], ("bin/bash-static", "bin/bash"))
}

/// Test image with busybox and the ACME server Pebble. Not preloaded.
pub fn pebble(cache: &Path) -> anyhow::Result<Image> {
    busybox_with(cache, "library/pebble", &["pebble", "libc6"], ("usr/bin/pebble", "bin/pebble"))
}

/// Test image with busybox and the name server BIND. Not preloaded.
pub fn bind(cache: &Path) -> anyhow::Result<Image> {
    const PACKAGES: &str = "bind9 bind9-libs libc6 libcap2 libcom-err2 libfstrm0 libgcc-s1 libgcrypt20 libgpg-error0 libgssapi-krb5-2 \
        libicu72 libjemalloc2 libjson-c5 libk5crypto3 libkeyutils1 libkrb5-3 libkrb5support0 liblmdb0 liblz4-1 liblzma5 libmaxminddb0 \
        libnghttp2-14 libprotobuf-c1 libssl3 libstdc++6 libsystemd0 libuv1 libxml2 libzstd1 zlib1g";
    busybox_with(
        cache,
        "library/bind",
        &PACKAGES.split(' ').collect::<Vec<_>>(),
        ("usr/sbin/named", "bin/named"),
    )
}

/// Benchmark image with busybox and iperf3. Not preloaded.
pub fn iperf(cache: &Path) -> anyhow::Result<Image> {
    busybox_with(cache, "library/iperf3", &IPERF_PACKAGES, ("usr/bin/iperf3", "usr/bin/iperf3"))
}

/// Test image with busybox and Python. Not preloaded.
pub fn python(cache: &Path, name: &'static str) -> anyhow::Result<Image> {
    let program = "usr/bin/python3.11";
    let library = "usr/lib/python3.11";
    let image = busybox_with(cache, "python", &PYTHON_PACKAGES, (program, program))?;
    let tree = debian::unpack(cache, "python", &PYTHON_PACKAGES)?;
    Image { name, ..image }.with(library, &tree.join(library))
}

/// Builds an image with busybox and the shared libraries unpacked in `tree`.
pub fn busybox_and_libraries(cache: &Path, tree: &Path) -> anyhow::Result<Image> {
    let mut image = busybox(cache)?;
    add_all_libraries(tree, &mut image.nodes)?;
    Ok(image)
}

/// Builds an image with busybox, one binary from these packages, and its libraries.
fn busybox_with(
    cache: &Path,
    name: &'static str,
    packages: &[&str],
    (from, to): (&str, &str),
) -> anyhow::Result<Image> {
    let folder = name.rsplit('/').next().unwrap_or(name);
    let tree = debian::unpack(cache, folder, packages)?;
    let mut image = busybox_and_libraries(cache, &tree)?;
    let from = debian::resolve(&tree, from)?;
    image.nodes.insert(to.to_owned(), Node::File { from, mode: 0o755 });
    Ok(Image { name, tags: &["latest"], ..image })
}

/// Builds a busybox image with `label` in `/etc/label`. A unique label gives a unique layer.
pub fn labelled(cache: &Path, name: &'static str, label: &str) -> anyhow::Result<Image> {
    let mut image = busybox(cache)?;
    image.nodes.insert("etc/label".to_owned(), Node::Text { text: label.to_owned() });
    Ok(Image { name, tags: &["latest"], ..image })
}

/// Redis from Debian's packages.
pub fn redis(cache: &Path) -> anyhow::Result<Image> {
    let tree = packages::REDIS.unpack(cache)?;
    let mut nodes = skeleton();
    add_all_libraries(&tree, &mut nodes)?;
    for name in ["redis-server", "redis-cli", "redis-benchmark"] {
        let from = debian::resolve(&tree, &format!("usr/bin/{name}"))?;
        nodes.insert(format!("usr/bin/{name}"), Node::File { from, mode: 0o755 });
    }
    nodes.insert("data".to_owned(), Node::Folder { mode: 0o755 });
    Ok(Image {
        name: "redis",
        tags: &["e2e", "7"],
        // In protected mode, Redis would reject clients from other pods.
        command: vec!["redis-server", "--protected-mode", "no", "--save", ""],
        architecture: Architecture::HOST,
        folder: "/data",
        nodes,
    })
}

fn skeleton() -> BTreeMap<String, Node> {
    let text = |text: &str| Node::Text { text: text.to_owned() };
    BTreeMap::from([
        (
            "etc/passwd".to_owned(),
            text("root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n"),
        ),
        ("etc/group".to_owned(), text("root:x:0:\nnobody:x:65534:\n")),
        ("root".to_owned(), Node::Folder { mode: 0o700 }),
        ("tmp".to_owned(), Node::Folder { mode: 0o1777 }),
    ])
}

/// Adds the dynamic linker and the shared libraries of the host's architecture.
fn add_all_libraries(tree: &Path, nodes: &mut BTreeMap<String, Node>) -> anyhow::Result<()> {
    let multiarch = format!("lib/{}-linux-gnu", Architecture::HOST.kernel_name());
    let folders = ["lib64", "lib", &multiarch, &format!("usr/{multiarch}")];
    folders.iter().try_for_each(|folder| add_libraries(tree, folder, nodes))
}

/// Adds the shared libraries directly in `folder`, with their symlinks.
fn add_libraries(
    tree: &Path,
    folder: &str,
    nodes: &mut BTreeMap<String, Node>,
) -> anyhow::Result<()> {
    let Ok(entries) = fs::read_dir(tree.join(folder)) else { return Ok(()) };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.contains(".so") {
            continue;
        }
        let path = format!("{folder}/{name}");
        let node = match fs::read_link(tree.join(&path)) {
            // Inside the container, an absolute link starts at the container's root.
            Ok(to) => Node::Link { to: to.display().to_string() },
            Err(_) => Node::File { from: debian::resolve(tree, &path)?, mode: 0o755 },
        };
        nodes.insert(path, node);
    }
    Ok(())
}

impl Image {
    /// Adds a host file or directory tree at `path`.
    pub fn with(mut self, path: &str, from: &Path) -> anyhow::Result<Self> {
        if let Ok(to) = fs::read_link(from) {
            self.nodes.insert(path.to_owned(), Node::Link { to: to.display().to_string() });
        } else if from.is_dir() {
            for entry in fs::read_dir(from)? {
                let name = entry?.file_name();
                self = self.with(&format!("{path}/{}", name.display()), &from.join(name))?;
            }
        } else {
            self.nodes.insert(path.to_owned(), Node::File { from: from.to_owned(), mode: 0o755 });
        }
        Ok(self)
    }

    /// Writes the image as an OCI layout into `folder`, which is replaced.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn write_layout(&self, folder: &Path) -> anyhow::Result<()> {
        self.write_layout_as(LAYOUT_TAG, folder)
    }

    /// Writes the image as an archive for `podium up --image-archive`, named `reference`.
    pub fn write_archive(&self, reference: &str, file: &Path) -> anyhow::Result<()> {
        let layout = tempfile::tempdir()?;
        self.write_layout_as(reference, layout.path())?;
        let file = fs::File::create(file).with_context(|| file.display().to_string())?;
        let mut archive = tar::Builder::new(file);
        archive.append_dir_all(".", layout.path())?;
        Ok(archive.finish()?)
    }

    fn write_layout_as(&self, reference: &str, folder: &Path) -> anyhow::Result<()> {
        write_layout(folder, reference, |blobs| self.write_manifest(blobs))
    }

    /// Writes the image's blobs and returns the descriptor of its manifest.
    fn write_manifest(&self, blobs: &Path) -> anyhow::Result<Value> {
        // Uncompressed: the digest of the layer is its diff id.
        let layer = write_blob(blobs, "application/vnd.oci.image.layer.v1.tar", &self.layer()?)?;
        let config = self.config(layer["digest"].as_str().unwrap_or_default()).to_string();
        let config =
            write_blob(blobs, "application/vnd.oci.image.config.v1+json", config.as_bytes())?;
        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": [layer]});
        write_blob(blobs, media_type, manifest.to_string().as_bytes())
    }

    fn config(&self, diff_id: &str) -> Value {
        json!({
            "architecture": self.architecture,
            "os": "linux",
            "config": {
                "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
                "Cmd": self.command,
                "WorkingDir": self.folder,
            },
            "rootfs": { "type": "layers", "diff_ids": [diff_id] },
        })
    }

    fn layer(&self) -> anyhow::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        for folder in self.parents() {
            append(&mut archive, &format!("{folder}/"), &Node::Folder { mode: 0o755 })?;
        }
        for (path, node) in &self.nodes {
            append(&mut archive, path, node).with_context(|| path.clone())?;
        }
        Ok(archive.into_inner()?)
    }

    fn parents(&self) -> BTreeSet<String> {
        let ancestors = |path: &String| {
            Path::new(path)
                .ancestors()
                .skip(1)
                .map(|parent| parent.display().to_string())
                .collect::<Vec<_>>()
        };
        self.nodes.keys().flat_map(ancestors).filter(|path| !path.is_empty()).collect()
    }
}

/// Writes a multi-architecture image as an OCI layout into `folder`, which is replaced.
pub(super) fn write_index(images: &[Image], folder: &Path) -> anyhow::Result<()> {
    write_layout(folder, LAYOUT_TAG, |blobs| {
        let mut manifests = Vec::new();
        for image in images {
            let mut entry = image.write_manifest(blobs)?;
            entry["platform"] = json!({"os": "linux", "architecture": image.architecture});
            manifests.push(entry);
        }
        let media_type = "application/vnd.oci.image.index.v1+json";
        let index = json!({"schemaVersion": 2, "mediaType": media_type, "manifests": manifests});
        write_blob(blobs, media_type, index.to_string().as_bytes())
    })
}

/// Replaces `folder` with an OCI layout of one entry. `write` stores its blobs and returns its descriptor.
fn write_layout(
    folder: &Path,
    reference: &str,
    write: impl FnOnce(&Path) -> anyhow::Result<Value>,
) -> anyhow::Result<()> {
    let blobs = folder.join("blobs/sha256");
    let _ = fs::remove_dir_all(folder);
    fs::create_dir_all(&blobs).with_context(|| blobs.display().to_string())?;
    let mut entry = write(&blobs)?;
    entry["annotations"] = json!({"org.opencontainers.image.ref.name": reference});
    let index = json!({"schemaVersion": 2, "manifests": [entry]});
    fs::write(folder.join("index.json"), index.to_string())?;
    Ok(fs::write(folder.join("oci-layout"), json!({"imageLayoutVersion": "1.0.0"}).to_string())?)
}

/// Stores a blob and returns its descriptor.
fn write_blob(blobs: &Path, media_type: &str, bytes: &[u8]) -> anyhow::Result<Value> {
    let digest = sha256_hex(bytes);
    fs::write(blobs.join(&digest), bytes)?;
    Ok(json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": bytes.len()}))
}

fn append(archive: &mut tar::Builder<Vec<u8>>, path: &str, node: &Node) -> anyhow::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    match node {
        Node::Folder { mode } => {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_mode(*mode);
            archive.append_data(&mut header, path, std::io::empty())?;
        }
        Node::File { from, mode } => {
            let bytes = fs::read(from).with_context(|| from.display().to_string())?;
            header.set_mode(*mode);
            header.set_size(bytes.len() as u64);
            archive.append_data(&mut header, path, bytes.as_slice())?;
        }
        Node::Text { text } => {
            header.set_mode(0o644);
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, path, text.as_bytes())?;
        }
        Node::Link { to } => {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_mode(0o777);
            archive.append_link(&mut header, path, to)?;
        }
    }
    Ok(())
}

pub(super) fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}
