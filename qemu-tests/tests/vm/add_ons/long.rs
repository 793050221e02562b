//! Runs Debian's iptables, OpenVPN, Docker and gVisor on one machine whose image has an extension.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use podium_image::cpio::Node;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::registry::content;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, blank, image, podium, project};

use super::run_pod;

const PACKAGES: &str = "containerd docker.io iptables openvpn runc runsc libc6 libcap-ng0 libcap2 libdevmapper1.02.1 libgcrypt20 \
    libgpg-error0 libip4tc2 libip6tc2 liblz4-1 liblzma5 liblzo2-2 libmnl0 libnftnl11 libnl-3-200 libnl-genl-3-200 libpcre2-8-0 \
    libpkcs11-helper1 libseccomp2 libselinux1 libssl3 libsystemd0 libudev1 libxtables12 libzstd1";
const IPTABLES: &str =
    "sbin/xtables-nft-multi sbin/xtables-legacy-multi lib/x86_64-linux-gnu/xtables";
const DOCKER: &str = "sbin/dockerd bin/docker bin/containerd bin/containerd-shim-runc-v2 sbin/runc";

/// Builds an OS image in `directory` from the binaries of the image under test, with `runsc` as an extension.
fn image_with_gvisor(directory: &Path, runsc: &Path) -> anyhow::Result<PathBuf> {
    let root = podium_image::derive::root(&fs::read(OsImage::open(&image()?)?.uki())?)?;
    for name in ["init", "node", "shim"] {
        let Some(Node::File(_, bytes)) = root.get(name) else { bail!("the image has no {name}") };
        fs::write(directory.join(name), bytes)?;
    }
    let (extension, out) = (directory.join("gvisor.yaml"), directory.join("image"));
    fs::write(
        &extension,
        serde_json::json!({"runtimes": {"runsc": {"binary": runsc}}}).to_string(),
    )?;
    let flags = [
        ("dir", project().join(".podium")),
        ("lock", project().join("image/podium-image.lock")),
        ("programs", directory.to_owned()),
        ("extension", extension),
        ("out", out.clone()),
    ];
    let mut arguments = ["image", "build", "--allow-newer"].map(str::to_owned).to_vec();
    arguments.extend(flags.map(|(flag, path)| format!("--{flag}={}", path.display())));
    print!("{}", podium(&arguments)?);
    Ok(out)
}

#[test]
fn pods_run_iptables_openvpn_docker_and_gvisor() -> anyhow::Result<()> {
    let (options, directory) = (blank("vm-add-ons")?, tempfile::tempdir()?);
    let cache = options.layout.cache();
    let tree = debian::unpack(&cache, "add-ons", &PACKAGES.split_whitespace().collect::<Vec<_>>())?;
    let image = image_with_gvisor(directory.path(), &debian::resolve(&tree, "usr/bin/runsc")?)?;
    let mut rig =
        Rig::boot(&ClusterOptions { image, machines: 1, memory_mebibytes: 1024, ..options })?;
    for (name, files) in [("library/network-tools", "sbin/openvpn"), ("library/docker", DOCKER)] {
        let mut image = content::busybox_and_libraries(&cache, &tree)?;
        for path in files.split(' ').chain(IPTABLES.split(' ')).map(|it| format!("usr/{it}")) {
            image = image.with(&path, &tree.join(&path))?;
        }
        (image.name, image.tags) = (name, &["latest"]);
        rig.cluster.registry().context("the cluster has no registry")?.push(&image)?;
    }
    rig.apply(
        "apiVersion: node.k8s.io/v1\nkind: RuntimeClass\nmetadata: {name: gvisor}\nhandler: runsc",
    )?;
    rig.run(&[
        ("gVisor runs a pod", |rig| run_pod(rig, "gvisor")),
        ("iptables redirects a neighbour", |rig| run_pod(rig, "redirect")),
        ("OpenVPN carries traffic", |rig| run_pod(rig, "openvpn")),
        ("Docker publishes a port", |rig| run_pod(rig, "dockerd")),
        ("huge pages are limited", huge_pages_are_limited),
    ])
}

fn huge_pages_are_limited(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply_config(0, "machine: {sysctls: {vm.nr_hugepages: '4'}}", &["--timeout", "300"])?;
    run_pod(rig, "huge-pages")
}
