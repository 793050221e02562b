//! The tables of `podium machine get`. They come from the machine alone, so they need neither a pod nor quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read as _};

use podium_api::Status;
use podium_init::config::devices::assign;
use podium_init::hardware::devices::{Bus, Device};
use podium_init::protocol::{Client, SOCKET};
use podium_init::{hardware, native};
use podium_link::netlink::Netlink;
use procfs::ProcError;
use procfs::process::{FDTarget, Process, all_processes};
use rustix::fs::{Mode, OFlags};
use serde_json::{Value, json};

/// One JSON array per row.
type Rows = anyhow::Result<Vec<Value>>;

/// A process chooses its own command line, which can have megabytes.
const COMMAND_CHARS_MAX: usize = 300;

/// Reads the table `name` as `{"columns": [...], "rows": [...]}`. Blocks.
pub(super) fn read_table(name: &str) -> Result<Value, Status> {
    let (columns, rows): (&[&str], _) = match name {
        "disks" => (
            &[
                "device",
                "sizeBytes",
                "usedBytes",
                "availableBytes",
                "mountPoint",
                "model",
                "serial",
            ],
            list_disks(),
        ),
        "mounts" => (&["type", "source", "mode", "mountPoint"], list_mounts()),
        "processes" => (
            &["pid", "parent", "uid", "state", "threads", "cpuSeconds", "residentBytes", "command"],
            list_processes(),
        ),
        "links" => (
            &[
                "name",
                "kind",
                "state",
                "mtu",
                "mac",
                "receivedBytes",
                "sentBytes",
                "errors",
                "addresses",
            ],
            list_links(),
        ),
        "routes" => (&["destination", "gateway", "link", "source", "metric"], list_routes()),
        "sockets" => (&["protocol", "local", "remote", "state", "process"], list_sockets()),
        "volumes" => {
            (&["name", "class", "mode", "sizeBytes", "epoch", "revision", "inSync"], list_volumes())
        }
        "devices" => {
            (&["bus", "id", "address", "serial", "product", "resource", "paths"], list_devices())
        }
        "dmesg" => (&["time", "level", "message"], list_kernel_messages()),
        _ => {
            return Err(Status::bad_request(
                "what: must be disks, mounts, processes, links, routes, sockets, volumes, devices or dmesg",
            ));
        }
    };
    let rows = rows.map_err(|error| Status::internal(format!("cannot read {name}: {error:#}")))?;
    Ok(json!({"columns": columns, "rows": rows}))
}

/// Lists the devices that `machine.devices` can select, each with the resources that have it.
fn list_devices() -> Rows {
    let config = Client::connect(SOCKET)?.config()?;
    let resources = config.map(|config| config.machine.devices).unwrap_or_default();
    let devices = hardware::devices::list();
    let mut owners = BTreeMap::new();
    for (resource, selection) in resources.iter().zip(assign(&resources, &devices)) {
        owners.extend(selection.into_values().flatten().map(|node| (&node.path, &*resource.name)));
    }
    let mut rows = Vec::new();
    for Device { bus, address, id, serial, product, nodes } in &devices {
        let usable = nodes.iter().filter(|node| !node.is_reserved);
        let paths: Vec<&str> = usable.map(|node| &*node.path).collect();
        let names: BTreeSet<&str> =
            nodes.iter().filter_map(|node| owners.get(&node.path).copied()).collect();
        let address = bus.is_some().then_some(address);
        let bus = bus.map(|bus| match bus {
            Bus::Usb => "usb",
            Bus::Pci => "pci",
        });
        if !paths.is_empty() {
            rows.push(json!([
                bus,
                id,
                address,
                serial,
                product,
                Vec::from_iter(names).join(","),
                paths.join(",")
            ]));
        }
    }
    Ok(rows)
}

fn list_volumes() -> Rows {
    let volumes = crate::compose::storage::open_disks(Vec::new()).list_volumes()?;
    let rows = volumes.into_iter().map(|volume| {
        let class = if volume.is_replica { "replicated" } else { "local" };
        let mode = if volume.is_block { "Block" } else { "Filesystem" };
        let history = podium_node_storage::read_history(&volume.name).unwrap_or_default();
        let in_sync = Vec::from_iter(history.in_sync).join(",");
        json!([volume.name, class, mode, volume.bytes, history.epoch, history.revision, in_sync])
    });
    Ok(rows.collect())
}

/// Lists the drives, and then the file systems on block devices. Asking a network file system could block for ever.
fn list_disks() -> Rows {
    let mut rows: Vec<Value> = hardware::drives()
        .iter()
        .map(|drive| json!([drive.path, drive.bytes, null, null, null, drive.model, drive.serial]))
        .collect();
    let mut devices = BTreeSet::new();
    for mount in Process::myself()?.mountinfo()? {
        // Skip bind mounts, file systems without a device (major number 0) and repeated mounts.
        if mount.root != "/" || mount.majmin.starts_with("0:") || !devices.insert(mount.majmin) {
            continue;
        }
        let statistics = rustix::fs::statvfs(&mount.mount_point).ok();
        let [size, used, available] = statistics.map_or([None; 3], |usage| {
            [usage.f_blocks, usage.f_blocks.saturating_sub(usage.f_bfree), usage.f_bavail]
                .map(|blocks| Some(blocks.saturating_mul(usage.f_frsize)))
        });
        rows.push(json!([
            mount.mount_source,
            size,
            used,
            available,
            mount.mount_point.to_string_lossy(),
            null,
            null
        ]));
    }
    Ok(rows)
}

fn list_mounts() -> Rows {
    let rows = Process::myself()?.mountinfo()?.into_iter().map(|mount| {
        let is_read_only =
            mount.mount_options.contains_key("ro") || mount.super_options.contains_key("ro");
        json!([
            mount.fs_type,
            mount.mount_source,
            if is_read_only { "ro" } else { "rw" },
            mount.mount_point.to_string_lossy()
        ])
    });
    Ok(rows.collect())
}

fn list_processes() -> Rows {
    let mut rows = Vec::new();
    for process in all_processes()? {
        match process.and_then(|process| describe_process(&process)) {
            // It has exited.
            Err(ProcError::NotFound(_) | ProcError::Incomplete(_)) => {}
            row => rows.push(row?),
        }
    }
    Ok(rows)
}

fn describe_process(process: &Process) -> Result<Value, ProcError> {
    let stat = process.stat()?;
    let arguments = process.cmdline().unwrap_or_default().join(" ");
    let command = if arguments.is_empty() {
        format!("[{}]", stat.comm)
    } else {
        arguments.chars().take(COMMAND_CHARS_MAX).collect()
    };
    let cpu_seconds = stat.utime.saturating_add(stat.stime).checked_div(procfs::ticks_per_second());
    Ok(json!([
        stat.pid,
        stat.ppid,
        process.uid()?,
        stat.state,
        stat.num_threads,
        cpu_seconds,
        stat.rss.saturating_mul(procfs::page_size()),
        command
    ]))
}

fn list_links() -> Rows {
    let mut netlink = Netlink::open()?;
    let counters = procfs::net::dev_status()?;
    let mut rows = Vec::new();
    for link in netlink.links()? {
        let addresses: Vec<String> =
            netlink.addresses(link.index)?.iter().map(ToString::to_string).collect();
        let state = match (link.up, link.carrier) {
            (false, _) => "down",
            (true, false) => "no-carrier",
            (true, true) => "up",
        };
        let mac = link.mac.map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":"));
        let [received, sent, errors] = counters.get(&link.name).map_or([None; 3], |counts| {
            [
                counts.recv_bytes,
                counts.sent_bytes,
                counts.recv_errs.saturating_add(counts.sent_errs),
            ]
            .map(Some)
        });
        rows.push(json!([
            link.name,
            link.kind,
            state,
            link.mtu,
            mac,
            received,
            sent,
            errors,
            addresses.join(",")
        ]));
    }
    Ok(rows)
}

fn list_routes() -> Rows {
    let mut netlink = Netlink::open()?;
    let names: BTreeMap<u32, String> =
        netlink.links()?.into_iter().map(|link| (link.index, link.name)).collect();
    let rows = netlink.routes()?.into_iter().map(|route| {
        json!([
            route.destination.to_string(),
            route.gateway,
            names.get(&route.link),
            route.preferred_source,
            route.metric
        ])
    });
    Ok(rows.collect())
}

/// Lists the TCP and UDP sockets, each with the process that owns it.
fn list_sockets() -> Rows {
    let mut owners = BTreeMap::new();
    for process in all_processes()?.flatten() {
        let Ok(stat) = process.stat() else { continue };
        for descriptor in process.fd().into_iter().flatten().flatten() {
            if let FDTarget::Socket(inode) = descriptor.target {
                owners.insert(inode, format!("{}/{}", stat.pid, stat.comm));
            }
        }
    }
    let tcp = procfs::net::tcp()?.into_iter().chain(procfs::net::tcp6()?);
    let tcp = tcp.map(|socket| {
        json!([
            "tcp",
            socket.local_address,
            socket.remote_address,
            format!("{:?}", socket.state),
            owners.get(&socket.inode)
        ])
    });
    let udp = procfs::net::udp()?.into_iter().chain(procfs::net::udp6()?);
    let udp = udp.map(|socket| {
        json!(["udp", socket.local_address, socket.remote_address, null, owners.get(&socket.inode)])
    });
    Ok(tcp.chain(udp).collect())
}

/// Lists the messages in the kernel's ring buffer.
fn list_kernel_messages() -> Rows {
    anyhow::ensure!(
        !native::is_native(),
        "a native machine has no kernel of its own; run dmesg on its host"
    );
    let mut device = std::fs::File::from(rustix::fs::open(
        "/dev/kmsg",
        OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let boot_time = crate::logging::compute_boot_time();
    let mut rows = Vec::new();
    let mut record = [0; 8192];
    loop {
        match device.read(&mut record) {
            Ok(length) => rows.extend(parse_kernel_message(
                &String::from_utf8_lossy(&record[..length]),
                boot_time,
            )),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(rows),
            // The kernel has overwritten records that were not read yet.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                rows.push(json!([null, "warning", "messages were lost"]));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Parses `PRIORITY,SEQUENCE,MICROSECONDS,FLAGS;TEXT`. Processes have priorities above 7.
fn parse_kernel_message(record: &str, boot_time: jiff::Timestamp) -> Option<Value> {
    const LEVELS: [&str; 8] =
        ["emergency", "alert", "critical", "error", "warning", "notice", "info", "debug"];
    let (header, text) = record.split_once(';')?;
    let mut fields = header.split(',');
    let level = LEVELS.get(fields.next()?.parse::<usize>().ok()?)?;
    let time = boot_time
        .checked_add(std::time::Duration::from_micros(fields.nth(1)?.parse().ok()?))
        .ok()?;
    Some(json!([format!("{time:.3}"), level, text.lines().next()]))
}
