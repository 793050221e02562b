//! The gateway's cluster-wide settings.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

#[derive(Debug, Default)]
pub struct Settings {
    pub(crate) trusted_proxies: Vec<IpNet>,
    pub(crate) proxy_protocol_sources: Vec<IpNet>,
    pub(crate) allows_external_names: bool,
}

impl Settings {
    /// Parses the ConfigMap. The error is a message that names the field.
    pub fn parse(config_map: &Value) -> Result<Self, String> {
        let mut settings = Self::default();
        for (key, value) in config_map["data"].as_object().into_iter().flatten() {
            let value = value.as_str().unwrap_or_default().trim();
            let reject = |reason: String| format!("data.{key}: {reason}");
            match key.as_str() {
                "trustedProxies" => {
                    settings.trusted_proxies = parse_ranges(value).map_err(reject)?;
                }
                "proxyProtocolSources" => {
                    settings.proxy_protocol_sources = parse_ranges(value).map_err(reject)?;
                }
                "allowExternalNames" => {
                    settings.allows_external_names = value
                        .to_ascii_lowercase()
                        .parse()
                        .map_err(|_| reject("must be true or false".to_owned()))?;
                }
                _ => {
                    return Err(reject(
                        "must be trustedProxies, proxyProtocolSources or allowExternalNames"
                            .to_owned(),
                    ));
                }
            }
        }
        Ok(settings)
    }
}

/// Splits a list at commas and white space.
pub(crate) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| character == ',' || character.is_whitespace())
        .filter(|item| !item.is_empty())
}

pub(crate) fn parse_ranges(text: &str) -> Result<Vec<IpNet>, String> {
    let parse = |item: &str| {
        item.parse()
            .or_else(|_| item.parse::<IpAddr>().map(IpNet::from))
            .map_err(|_| format!("{item:.64} is not an IP address or CIDR"))
    };
    split_list(text).map(parse).collect()
}
