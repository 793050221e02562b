//! `podium machine get` and `capture`: look into a machine without a pod and without quorum.

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};

use super::MachineArgs;
use crate::connect::api::{self, escaped};
use crate::{duration, output, progress};

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// What to list.
    #[arg(value_parser = ["disks", "mounts", "processes", "links", "routes", "sockets", "volumes", "devices", "dmesg"])]
    table: String,
}

#[derive(Debug, Args)]
pub(crate) struct CaptureArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Output file in pcap format, or `-` for standard output.
    #[arg(long, default_value = "podium.pcap")]
    out: PathBuf,
    /// Capture only on this link.
    #[arg(long, short = 'i')]
    link: Option<String>,
    /// Capture only packets from or to this address.
    #[arg(long)]
    host: Option<IpAddr>,
    /// Capture only this TCP or UDP port. By default, all except TCP ports 6443 and 6444, which carry the capture.
    #[arg(long)]
    port: Option<u16>,
    /// Capture duration, at most 1h. Defaults to 10s.
    #[arg(
        long,
        alias = "seconds",
        value_name = "DURATION",
        default_value = "10",
        hide_default_value = true
    )]
    #[arg(value_parser = duration::parse_with_default_unit(duration::SECOND, 0..=u32::MAX.into()))]
    duration: Duration,
    /// Stop after this many packets.
    #[arg(long, short_alias = 'c', default_value_t = 100_000)]
    count: u32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Value>>,
}

/// Prints one of a machine's tables. In structured output, each row is an object with the columns as fields.
pub(super) fn get(dir: &Path, GetArgs { machine, table }: &GetArgs) -> anyhow::Result<()> {
    let Table { columns, rows } =
        machine.cluster.api(dir)?.read_as(&format!("{}/inspect?what={table}", machine.path()))?;
    let rows = rows.iter().map(|row| columns.iter().map(String::as_str).zip(row.iter().cloned()));
    let objects: Value = rows.clone().map(Iterator::collect::<Value>).collect();
    let headings =
        columns.iter().map(|column| column.trim_end_matches("Bytes").to_ascii_uppercase());
    let mut cells = vec![headings.collect::<Vec<_>>()];
    cells.extend(rows.map(|row| row.map(|(column, value)| format_cell(column, &value)).collect()));
    output::print_result(&json!({table: objects}), output::align(&cells))
}

fn format_cell(column: &str, value: &Value) -> String {
    if column.ends_with("Bytes")
        && let Some(bytes) = value.as_f64()
    {
        let (unit, suffix) =
            if bytes >= f64::from(1 << 30) { (1 << 30, "Gi") } else { (1 << 20, "Mi") };
        return format!("{:.1}{suffix}", bytes / f64::from(unit));
    }
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.replace(char::is_control, " "),
        other => other.to_string(),
    }
}

/// Streams a machine's packets to a pcap file, or to stdout.
pub(super) fn capture(dir: &Path, arguments: &CaptureArgs) -> anyhow::Result<()> {
    let CaptureArgs { machine, out, link, host, port, duration, count } = arguments;
    let seconds = duration.as_secs();
    crate::secret::refuse_overwrite(out)?;
    let is_piped = out == Path::new("-");
    anyhow::ensure!(
        !(is_piped && std::io::stdout().is_terminal()),
        "--out -: the capture is binary; pipe it to `tcpdump -r -`"
    );
    let mut path = format!("{}/capture?seconds={seconds}&count={count}", machine.path());
    for (name, value) in [
        ("link", link.clone()),
        ("host", host.map(|host| host.to_string())),
        ("port", port.map(|port| port.to_string())),
    ] {
        if let Some(value) = value {
            write!(path, "&{name}={}", escaped(&value))?;
        }
    }
    let packets = match machine.cluster.api(dir)?.follow(&path)? {
        Ok(packets) => packets,
        Err(refusal) => return api::text(&refusal).map(drop),
    };
    if is_piped {
        return packets.copy_to(&mut std::io::stdout());
    }
    let name = out.display().to_string();
    let mut file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(out)
        .with_context(|| name.clone())?;
    progress::during("capturing", || packets.copy_to(&mut file))?;
    output::print_result(&json!({"file": name}), &name)
}
