//! Parsers for the short syntax of ports, volumes and devices. Each returns the long syntax.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::document::{Map, Node, Value};
use crate::error::Error;

/// Parses `[[IP:]PUBLISHED:]TARGET[/PROTOCOL]`, where both ports may be ranges.
pub(super) fn parse_ports(node: &Node) -> Result<Vec<Node>, Error> {
    let text = node.text()?;
    let invalid = || node.location.invalid(&text, "a port mapping such as `8080:80`");
    let (addresses, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
    let mut parts = addresses.rsplitn(3, ':');
    let targets = parts.next().and_then(parse_range).ok_or_else(invalid)?;
    let published_text = parts.next().filter(|part| !part.is_empty());
    let mut published =
        published_text.map(|part| parse_range(part).ok_or_else(invalid)).transpose()?;
    let host_ip =
        parts.next().map(|part| part.trim_matches(['[', ']'])).filter(|part| !part.is_empty());
    let is_target_range = targets.len() > 1;
    if host_ip.is_some_and(|address| address.parse::<IpAddr>().is_err())
        || (is_target_range && published.as_ref().is_some_and(|range| range.len() != targets.len()))
    {
        return Err(invalid());
    }
    let mut ports = Vec::new();
    for target in targets {
        let mut port = node.derive(Map::new());
        port.set("target", Value::Integer(target.into()));
        port.set("protocol", protocol.to_ascii_lowercase());
        match &mut published {
            // A single target keeps the whole published range. Otherwise the two ranges are paired port by port.
            Some(range) if !is_target_range && range.len() > 1 => {
                port.set("published", format!("{}-{}", range.start(), range.end()));
            }
            Some(range) => port.set("published", range.next().ok_or_else(invalid)?.to_string()),
            None => {}
        }
        if let Some(address) = host_ip {
            port.set("host_ip", address);
        }
        ports.push(port);
    }
    Ok(ports)
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty()).then_some(range)
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`.
pub(super) fn parse_volume(node: &Node) -> Result<Node, Error> {
    let text = node.text()?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        _ if parts.contains(&"") => {
            return Err(node.location.invalid(&text, "SOURCE:TARGET; is a variable unset?"));
        }
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => {
            return Err(node
                .location
                .invalid(&text, "SOURCE:TARGET with options separated by commas"));
        }
    };
    let kind = if source.is_some_and(|source| source.starts_with(['.', '/', '~'])) {
        "bind"
    } else {
        "volume"
    };
    let mut volume = node.derive(Map::new());
    volume.set("type", kind);
    volume.set("target", target);
    volume.ensure_map(kind)?;
    if let Some(source) = source {
        volume.set("source", source);
    }
    for option in options.split(',') {
        match option {
            "" | "rw" | "cached" | "delegated" | "consistent" => {}
            "ro" => volume.set("read_only", true),
            "nocopy" => volume.ensure_map("volume")?.set("nocopy", true),
            "z" | "Z" => volume.ensure_map("bind")?.set("selinux", option),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                volume.ensure_map("bind")?.set("propagation", option);
            }
            _ => return Err(node.location.invalid(option, "a mount option such as `ro`")),
        }
    }
    Ok(volume)
}

/// Parses `SOURCE[:TARGET[:PERMISSIONS]]`.
pub(super) fn parse_device(node: &Node) -> Result<Node, Error> {
    let text = node.text()?;
    let mut parts = text.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    let mut device = node.derive(Map::new());
    device.set("source", source);
    device.set("target", parts.next().unwrap_or(source));
    device.set("permissions", parts.next().unwrap_or("rwm"));
    Ok(device)
}
