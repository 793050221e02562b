//! The image configuration, parsed as leniently as Go's `encoding/json` parses it for other runtimes: keys match in any
//! case, `null` means empty, the last of duplicate keys wins, and invalid UTF-8 is replaced.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeOwned, Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::ImagePlatform;
use crate::config::Platform;
use crate::reference::Digest;

/// The parts of an image configuration that Podium uses.
#[derive(Debug, Default)]
pub(crate) struct Configuration {
    pub(crate) config: Option<ImageDefaults>,
    pub(crate) rootfs: RootFs,
    platform: ImagePlatform,
}

#[derive(Debug, Default)]
pub(crate) struct RootFs {
    pub(crate) diff_ids: Vec<Digest>,
}

/// An image's default settings for its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageDefaults {
    /// The executable and its first arguments.
    #[serde(deserialize_with = "null_is_empty")]
    pub entrypoint: Vec<String>,
    /// Further arguments, or the whole command if there is no entrypoint.
    #[serde(deserialize_with = "null_is_empty")]
    pub cmd: Vec<String>,
    /// Environment variables, each as `NAME=value`.
    #[serde(deserialize_with = "null_is_empty")]
    pub env: Vec<String>,
    /// The user, as `user[:group]` with names or numbers. Empty means root.
    pub user: String,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// The stop signal, such as `SIGTERM`, `TERM` or a number. Empty means SIGTERM.
    pub stop_signal: String,
    /// The paths that the image declares with `VOLUME`.
    #[serde(deserialize_with = "null_is_empty")]
    pub volumes: BTreeMap<String, serde_json::Value>,
    /// The ports that the image declares, each as `port/protocol`.
    #[serde(deserialize_with = "null_is_empty")]
    pub exposed_ports: BTreeMap<String, serde_json::Value>,
    /// The image's `HEALTHCHECK`. Records that were stored before 0.4.0 lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthCheck>,
}

/// Docker's extension of the image configuration for `HEALTHCHECK`. Zero means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthCheck {
    /// `NONE`, `CMD` and the arguments, or `CMD-SHELL` and a script.
    pub test: Vec<String>,
    /// In nanoseconds.
    pub interval: u64,
    /// In nanoseconds.
    pub timeout: u64,
    pub retries: u32,
}

/// Deserializes `null` as an empty collection, which version 1 of the stored image record allows.
fn null_is_empty<'de, T: Default + Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl Configuration {
    /// Parses a configuration. The error names the field.
    pub(crate) fn read(bytes: &[u8]) -> serde_json::Result<Self> {
        let Lenient(configuration) = serde_json::from_str(&String::from_utf8_lossy(bytes))?;
        Ok(configuration)
    }

    /// Returns the image's `os/architecture` if the image is not for `platform`.
    pub(crate) fn find_platform_mismatch(&self, platform: &Platform) -> Option<String> {
        (!self.platform.matches(platform)).then(|| self.platform.to_string())
    }
}

/// A struct that is parsed one field at a time.
trait Fields: Default {
    /// Consumes the value of `key`, which is in lower case.
    fn set<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error>;
}

impl Fields for Configuration {
    fn set<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error> {
        match key {
            "config" => self.config = Some(next_or_default::<Lenient<ImageDefaults>, M>(map)?.0),
            "rootfs" => Lenient(self.rootfs) = next_or_default(map)?,
            "os" => self.platform.os = next_or_default(map)?,
            "architecture" => self.platform.architecture = next_or_default(map)?,
            _ => IgnoredAny = map.next_value()?,
        }
        Ok(())
    }
}

impl Fields for RootFs {
    fn set<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error> {
        match key {
            "diff_ids" => self.diff_ids = next_or_default(map)?,
            _ => IgnoredAny = map.next_value()?,
        }
        Ok(())
    }
}

impl Fields for ImageDefaults {
    fn set<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error> {
        match key {
            "entrypoint" => self.entrypoint = next_strings(map)?,
            "cmd" => self.cmd = next_strings(map)?,
            "env" => self.env = next_strings(map)?,
            "user" => self.user = next_or_default(map)?,
            "workingdir" => self.working_dir = next_or_default(map)?,
            "stopsignal" => self.stop_signal = next_or_default(map)?,
            "volumes" => self.volumes = next_or_default(map)?,
            "exposedports" => self.exposed_ports = next_or_default(map)?,
            "healthcheck" => {
                // Most pods do not use it, so a malformed one must not keep the image from running.
                let check: serde_json::Value = map.next_value()?;
                self.healthcheck = serde_json::from_value(check).ok().map(|Lenient(check)| check);
            }
            _ => IgnoredAny = map.next_value()?,
        }
        Ok(())
    }
}

impl Fields for HealthCheck {
    fn set<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error> {
        match key {
            "test" => self.test = next_strings(map)?,
            "interval" => self.interval = next_or_default(map)?,
            "timeout" => self.timeout = next_or_default(map)?,
            "retries" => self.retries = next_or_default(map)?,
            _ => IgnoredAny = map.next_value()?,
        }
        Ok(())
    }
}

fn next_or_default<'de, T: DeserializeOwned + Default, M: MapAccess<'de>>(
    map: &mut M,
) -> Result<T, M::Error> {
    Ok(map.next_value::<Option<T>>()?.unwrap_or_default())
}

/// Reads a list of strings. As in Docker, a single string is accepted in place of a list.
fn next_strings<'de, M: MapAccess<'de>>(map: &mut M) -> Result<Vec<String>, M::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of strings")]
    enum Strings {
        One(String),
        List(Vec<Option<String>>),
    }
    Ok(match map.next_value()? {
        None => Vec::new(),
        Some(Strings::One(text)) => vec![text],
        Some(Strings::List(list)) => list.into_iter().map(Option::unwrap_or_default).collect(),
    })
}

#[derive(Default)]
struct Lenient<T>(T);

impl<'de, T: Fields> Deserialize<'de> for Lenient<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FieldVisitor(PhantomData)).map(Self)
    }
}

struct FieldVisitor<T>(PhantomData<T>);

impl<'de, T: Fields> Visitor<'de> for FieldVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<T, M::Error> {
        let mut fields = T::default();
        while let Some(key) = map.next_key::<String>()? {
            let result = fields.set(&key.to_ascii_lowercase(), &mut map);
            result.map_err(|error| M::Error::custom(format!("{key:.100}: {error}")))?;
        }
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_configuration_is_parsed_as_leniently_as_in_go() {
        let text = br#"{"Config":{"User":null,"WorkingDir":null,"StopSignal":null,"Volumes":{"/a":null},"entrypoint":"/app",
            "Cmd":["old"],"CMD":["new",null],"Labels":{"a":"\ud800"},"Env":["A=?"]},"RootFS":{"diff_ids":null},"os":null}"#;
        let bytes = text.map(|byte| if byte == b'?' { 0xff } else { byte });
        let expected = ImageDefaults {
            entrypoint: vec!["/app".into()],
            cmd: vec!["new".into(), String::new()],
            env: vec!["A=\u{fffd}".into()],
            volumes: [("/a".into(), serde_json::Value::Null)].into(),
            ..ImageDefaults::default()
        };
        assert_eq!(Configuration::read(&bytes).unwrap().config, Some(expected));
        let bare = Configuration::read(br#"{"config":null}"#).unwrap();
        assert_eq!(bare.find_platform_mismatch(&Platform::host()), None);
    }

    #[test]
    fn health_check_is_read_unless_it_is_malformed() {
        let read = |check: &str| {
            let text = format!(r#"{{"config":{{"Healthcheck":{check}}}}}"#);
            Configuration::read(text.as_bytes()).unwrap().config.unwrap().healthcheck
        };
        let expected =
            HealthCheck { test: vec!["NONE".into()], interval: 5, ..HealthCheck::default() };
        assert_eq!(read(r#"{"Test":["NONE"],"Interval":5,"StartPeriod":1}"#), Some(expected));
        assert_eq!(read("null"), None);
        assert_eq!(read(r#"{"Interval":"5s"}"#), None);
    }

    #[test]
    fn configuration_error_names_the_field() {
        let error = Configuration::read(br#"{"config":{"Cmd":7}}"#).unwrap_err().to_string();
        assert!(error.starts_with("config: Cmd: expected a list of strings"), "{error}");
    }
}
