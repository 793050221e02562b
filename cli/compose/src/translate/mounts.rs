//! Reads what each service mounts: `volumes`, `volumes_from`, `tmpfs`, `shm_size` and `devices`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::claims::StorageRequest;
use super::section::Section;
use super::{Context, image_volumes};
use crate::error::Location;
use crate::files::clean;
use crate::load::PORTABLE_SOURCE;
use crate::scalars::parse_bytes;

pub(super) const NO_DOCKER: &str = "the machines run no Docker daemon; remove this service or mount. `x-podium.ingress` replaces Traefik and other proxies that read labels, `podium dashboard` replaces Portainer and Dozzle, and a deployment with `pull_policy: always` replaces Watchtower";
const DOCKER_PATHS: [&str; 6] = [
    "/var/run/docker.sock",
    "/run/docker.sock",
    "/var/lib/docker",
    "/run/containerd",
    "/run/podman",
    "/var/run/podman",
];
/// Paths that describe or control a machine. They and what is below them mean the machine that runs the pod.
const SYSTEM_TREES: [&str; 9] = [
    "/proc",
    "/sys",
    "/dev",
    "/boot",
    "/run",
    "/var/run",
    "/lib/modules",
    "/usr/lib/modules",
    "/usr/src",
];
const SYSTEM_PATHS: [&str; 8] = [
    "/",
    "/etc",
    "/var",
    "/var/log",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/hostname",
    "/etc/ssl/certs",
];

pub(super) type Mounts<'a> = BTreeMap<&'a str, Vec<Mount>>;

#[derive(Clone)]
pub(super) struct Mount {
    pub(super) source: Source,
    pub(super) target: String,
    pub(super) is_read_only: bool,
    /// The mount exists only because the service's image declares a `VOLUME`.
    pub(super) is_for_image: bool,
    pub(super) location: Location,
}

#[derive(Clone)]
pub(super) enum Source {
    /// A volume by its key in the file. `copies` asks to populate it from the image.
    Named {
        key: String,
        sub_path: Option<String>,
        copies: bool,
    },
    /// A volume without a name. One that `is_per_pod` belongs to a service with several pods.
    Anonymous {
        service: String,
        is_per_pod: bool,
        copies: bool,
    },
    /// A path on the user's computer.
    Local {
        path: PathBuf,
        portable: String,
        must_exist: bool,
        storage: Option<StorageRequest>,
        /// `x-podium.separate`: the stack wants its own copy, although another uses the path.
        is_separate: bool,
    },
    /// A path on the machine that runs the pod.
    Host {
        path: String,
        /// It holds data, and is therefore not the same on all machines.
        is_data: bool,
        must_exist: bool,
        propagation: Option<&'static str>,
    },
    Memory {
        size_bytes: Option<u64>,
    },
    Image {
        reference: String,
        sub_path: Option<String>,
    },
}

/// Returns each service's mounts: its `volumes`, those of `volumes_from` at other targets, tmpfs mounts, devices, and
/// its image's `VOLUME`s.
pub(super) fn read_all<'a>(
    context: &Context<'_>,
    services: &BTreeMap<&'a str, Section<'_>>,
) -> Mounts<'a> {
    let declared: Mounts<'_> =
        services.iter().map(|(name, service)| (*name, read_volumes(name, service))).collect();
    let mut by_service = Mounts::new();
    for (name, service) in services {
        let mut mounts = declared[name].clone();
        for inherited in list_inherited(context, service, services, &declared) {
            if !mounts.iter().any(|mount| mount.target == inherited.target) {
                mounts.push(inherited);
            }
        }
        mounts.extend(read_memory_mounts(service));
        mounts.extend(
            service
                .sections("devices", "device")
                .iter()
                .filter_map(|device| read_device(service, device)),
        );
        mounts.extend(image_volumes::list_mounts(context, name, service, &mounts));
        by_service.insert(name, mounts);
    }
    by_service
}

/// Returns the mounts that a service gets through `volumes_from`. `declared` has the `volumes` of each service.
fn list_inherited(
    context: &Context<'_>,
    service: &Section<'_>,
    services: &BTreeMap<&str, Section<'_>>,
    declared: &Mounts<'_>,
) -> Vec<Mount> {
    let mut inherited = Vec::new();
    for (text, location) in service.located_texts("volumes_from") {
        let (name, mode) = text.split_once(':').unwrap_or((&text, "rw"));
        let Some(provider) =
            services.get(name).filter(|provider| provider.node.get("volumes_from").is_none())
        else {
            context
                .report
                .refuse(location, "name a service of this stack that has the volumes itself");
            continue;
        };
        let for_image = image_volumes::list_mounts(context, name, provider, &declared[name]);
        for mount in declared[name].iter().cloned().chain(for_image) {
            let is_read_only = mount.is_read_only || mode == "ro";
            inherited.push(Mount { is_read_only, is_for_image: false, ..mount });
        }
    }
    inherited
}

/// Whether pods of the service run at the same time, if only during an update. They must not share an anonymous volume.
pub(super) fn has_several_pods(service: &Section<'_>) -> bool {
    let deploy = service.node.get("deploy");
    let replicas =
        deploy.and_then(|deploy| deploy.text_at("replicas")).or(service.node.text_at("scale"));
    let order = deploy.and_then(|deploy| deploy.get("update_config")?.text_at("order"));
    replicas.is_some_and(|count| count != "0" && count != "1")
        || is_global(service)
        || order.is_some_and(|order| order == "start-first")
}

pub(super) fn is_global(service: &Section<'_>) -> bool {
    service
        .node
        .get("deploy")
        .and_then(|deploy| deploy.text_at("mode"))
        .is_some_and(|mode| mode == "global")
}

fn read_volumes(name: &str, service: &Section<'_>) -> Vec<Mount> {
    let is_per_pod = has_several_pods(service);
    service
        .sections("volumes", "mount")
        .iter()
        .filter_map(|mount| read_volume(name, is_per_pod, mount))
        .collect()
}

/// Reads one item of a service's `volumes`. `is_per_pod` means that the service has several pods, which each need their
/// own anonymous volumes. Returns `None` for a mount that is invalid or skipped.
fn read_volume(service: &str, is_per_pod: bool, mount: &Section<'_>) -> Option<Mount> {
    // Only Docker Desktop's file sharing distinguishes the consistencies.
    mount.accept(&["consistency", PORTABLE_SOURCE]);
    let source = mount.text("source");
    let target = mount.text("target");
    let is_read_only = mount.is_true("read_only");
    let source = match mount.choice(
        "type",
        "volume, bind, tmpfs or image",
        &["volume", "bind", "tmpfs", "image"],
    )? {
        "bind" => read_bind(mount, &source?)?,
        "tmpfs" => Source::Memory {
            size_bytes: mount.section("tmpfs").and_then(|tmpfs| tmpfs.bytes("size")),
        },
        "image" => Source::Image {
            reference: source.unwrap_or_default(),
            sub_path: mount.section("image").and_then(|image| image.text("subpath")),
        },
        _ => {
            // The type is `volume`. The short syntax puts the SELinux option `z` under `bind` even then.
            mount.accept(&["bind"]);
            let options = mount.section("volume");
            let sub_path = options.as_ref().and_then(|options| options.text("subpath"));
            let copies =
                !options.is_some_and(|options| options.is_true("nocopy")) && sub_path.is_none();
            match source {
                Some(key) => Source::Named { key, sub_path, copies },
                None => Source::Anonymous { service: service.to_owned(), is_per_pod, copies },
            }
        }
    };
    Some(Mount {
        source,
        target: target?,
        is_read_only,
        is_for_image: false,
        location: mount.node.location.clone(),
    })
}

/// Decides whether a bind mount's source is a path on the machine that runs the pod, or one on the user's computer.
/// Returns `None`, with an error or a warning, for Docker's own paths and the time zone files.
fn read_bind(mount: &Section<'_>, source: &str) -> Option<Source> {
    let path = clean(Path::new(source));
    // The source relative to the project or to `~`. It is absolute only if it was written so and is outside the
    // project.
    let portable = mount.node.text_at(PORTABLE_SOURCE).unwrap_or_default();
    let mut must_exist = false;
    let mut propagation = None;
    if let Some(bind) = mount.section("bind") {
        bind.accept(&["selinux"]);
        must_exist = bind.flag("create_host_path") == Some(false);
        propagation = match bind.text("propagation").as_deref() {
            Some("shared" | "rshared") => Some("Bidirectional"),
            Some("slave" | "rslave") => Some("HostToContainer"),
            Some(_) | None => None,
        };
    }
    let extension = mount.section("x-podium");
    let is_set = |key| extension.as_ref().is_some_and(|extension| extension.is_true(key));
    let is_on_host = is_set("host_path");
    let is_absolute_and_below = |trees: &[&str]| {
        portable.starts_with('/') && trees.iter().any(|tree| path.starts_with(tree))
    };
    if is_absolute_and_below(&DOCKER_PATHS) || path.ends_with("docker.sock") {
        mount.refuse("source", NO_DOCKER);
        return None;
    }
    if is_absolute_and_below(&["/etc/localtime", "/etc/timezone"]) {
        mount.warn(
            "source",
            "the machines' time zone is UTC, so this is not mounted; set the variable TZ",
        );
        return None;
    }
    let is_system =
        is_absolute_and_below(&SYSTEM_TREES) || SYSTEM_PATHS.contains(&portable.as_str());
    if is_on_host || is_system {
        return Some(Source::Host {
            path: source.to_owned(),
            is_data: !is_system,
            must_exist,
            propagation,
        });
    }
    if propagation.is_some() {
        mount.refuse("source", "mounts propagate only through a path of the machine; set `x-podium: {host_path: true}` on the mount");
    }
    let storage = extension.as_ref().and_then(StorageRequest::read);
    Some(Source::Local { path, portable, must_exist, storage, is_separate: is_set("separate") })
}

/// Reads `tmpfs` (`TARGET[:OPTIONS]`) and `shm_size` as in-memory mounts.
fn read_memory_mounts(service: &Section<'_>) -> Vec<Mount> {
    let mount = |target: &str, size_bytes, location: &Location| Mount {
        source: Source::Memory { size_bytes },
        target: target.to_owned(),
        is_read_only: false,
        is_for_image: false,
        location: location.clone(),
    };
    let mut mounts = Vec::new();
    for (text, location) in service.located_texts("tmpfs") {
        let (target, options) = text.split_once(':').unwrap_or((&text, ""));
        let mut size_bytes = None;
        for option in options.split(',').filter(|option| !["", "rw", "exec"].contains(option)) {
            match option.strip_prefix("size=").and_then(parse_bytes) {
                Some(bytes) => size_bytes = Some(bytes),
                None => service.report.warn(location, "options other than `size` have no effect: every user of the container can write to a tmpfs"),
            }
        }
        mounts.push(mount(target, size_bytes, location));
    }
    mounts.extend(
        service
            .bytes("shm_size")
            .map(|bytes| mount("/dev/shm", Some(bytes), service.locate("shm_size"))),
    );
    mounts
}

fn read_device(service: &Section<'_>, device: &Section<'_>) -> Option<Mount> {
    device.accept(&["permissions", "target"]);
    let path = device.text("source")?;
    if path != "/dev/net/tun" && !service.is_true("privileged") {
        device.refuse("source", "only a privileged service can open a device by its path; set `privileged: true`, or request the device in a manifest");
    }
    Some(Mount {
        target: device.text("target").unwrap_or_else(|| path.clone()),
        source: Source::Host { path, is_data: false, must_exist: false, propagation: None },
        is_read_only: false,
        is_for_image: false,
        location: device.node.location.clone(),
    })
}
