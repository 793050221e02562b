//! Checks of stored and wire formats against versioned fixtures. A dev-dependency only.
//!
//! A test beside the serialized types declares a [`Format`] and its parts:
//!
//! ```text
//! Format::new("peer-image", 1).postcard::<Request>("request").postcard::<Response>("response").check();
//! ```
//!
//! The types must have exactly the shape in that version's fixture, and must still read the samples of every earlier version.
//! `docs/reference/formats.md` lists the formats and explains how to change one.

mod fixture;
#[cfg(test)]
mod inventory;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use fixture::{Fixture, PAGE, members};

/// The environment variable that allows a missing fixture to be written.
const WRITE: &str = "PODIUM_WRITE_GOLDEN";

/// One version of a format, as the code defines it now.
#[must_use = "call `check`"]
pub struct Format {
    name: &'static str,
    version: u32,
    reads_older: bool,
    current: Fixture,
    parts: BTreeMap<&'static str, Part>,
}

/// Decodes a sample and encodes it again.
type RoundTrip = fn(&str) -> Result<String, Box<dyn Error>>;

enum Part {
    Postcard(RoundTrip),
    Json(RoundTrip),
    Bytes(String),
}

impl Format {
    pub fn new(name: &'static str, version: u32) -> Self {
        Self {
            name,
            version,
            reads_older: true,
            current: Fixture::default(),
            parts: BTreeMap::new(),
        }
    }

    /// Marks a protocol whose two ends always run the same OS image, so that earlier versions need not be readable.
    pub fn within_one_image(self) -> Self {
        Self { reads_older: false, ..self }
    }

    /// Adds a type that is encoded with postcard.
    pub fn postcard<T: Serialize + DeserializeOwned>(mut self, part: &'static str) -> Self {
        let (shape, values) = trace::trace::<T>(part, false);
        self.current.shape.extend(shape);
        let samples = values.iter().map(|it| hex::encode(postcard::to_stdvec(it).expect(part)));
        let round_trip: RoundTrip = |sample| {
            let value: T = postcard::from_bytes(&unhex(sample).ok_or("not hexadecimal")?)?;
            Ok(hex::encode(postcard::to_stdvec(&value)?))
        };
        self.add(part, Part::Postcard(round_trip), samples.collect())
    }

    /// Adds a type that is encoded as JSON or YAML.
    pub fn json<T: Serialize + DeserializeOwned>(mut self, part: &'static str) -> Self {
        let (shape, values) = trace::trace::<T>(part, true);
        self.current.shape.extend(shape);
        let samples = values.iter().map(|it| serde_json::to_string(it).expect(part));
        self.add(part, Part::Json(json_round_trip::<T>), samples.collect())
    }

    /// Adds a JSON type by example, because the structure of a type that uses `flatten` cannot be discovered automatically. Add the types
    /// of its fields with [`Self::json`].
    pub fn json_sample<T: Serialize + DeserializeOwned>(
        self,
        part: &'static str,
        text: &str,
    ) -> Self {
        let sample = json_round_trip::<T>(text).expect(part);
        self.add(part, Part::Json(json_round_trip::<T>), vec![sample])
    }

    /// Adds a constant, or the output of a hand-written encoder for a fixed input.
    pub fn bytes(self, part: &'static str, bytes: impl AsRef<[u8]>) -> Self {
        let sample = hex::encode(bytes.as_ref());
        self.add(part, Part::Bytes(sample.clone()), vec![sample])
    }

    /// # Panics
    /// If the format differs from its fixtures, with the differences and the remedy.
    #[track_caller]
    pub fn check(self) {
        let page = fixture::read(&fixture::repository().join(PAGE));
        let may_write = std::env::var_os(WRITE).is_some();
        if let Err(message) = self.verify(&fixture::directory(), &page, may_write) {
            panic!("{message}\nSee \"Changing a format\" in {PAGE}.");
        }
    }

    fn add(mut self, name: &'static str, part: Part, samples: Vec<String>) -> Self {
        assert!(!name.contains(' ') && part_of(name) == name, "invalid part name {name:?}");
        assert!(self.parts.insert(name, part).is_none(), "duplicate part {name:?}");
        // Samples exist to be read by later versions; without those, one is enough.
        let count = if self.reads_older { samples.len() } else { 1 };
        self.current
            .samples
            .extend(samples.into_iter().take(count).map(|it| (name.to_owned(), it)));
        self
    }

    fn verify(&self, directory: &Path, page: &str, may_write: bool) -> Result<(), String> {
        let Self { name, version, .. } = *self;
        let fixtures = fixture::read_all(directory, &format!("{name}."));
        for ((_, recorded), fixture) in &fixtures {
            if *recorded > version {
                return Err(format!("format `{name}` has a version {recorded}; declare that one."));
            }
            let problems = self.incompatibilities(fixture);
            if self.reads_older && !problems.is_empty() {
                return Err(format!(
                    "format `{name}` is no longer compatible with its version {recorded}:\n  {}\n\
                     Disks and other machines still use that version. Undo the change, put the new layout in a new last \
                     enum variant (in JSON, an optional field), and raise the format's version. After a mere rename, keep \
                     the old name with #[serde(rename)].",
                    problems.join("\n  ")
                ));
            }
        }
        let key = (name.to_owned(), version);
        let record = format!("run this test with {WRITE}=1, and add a row to the reference page");
        if let Some(fixture) = fixtures.get(&key) {
            let changes = [self.incompatibilities(fixture), self.additions(fixture)].concat();
            if changes.is_empty() {
                return Ok(());
            }
            return Err(format!(
                "format `{name}` changed without a new version:\n  {}\nRaise its version to {}, {record}.",
                changes.join("\n  "),
                version + 1
            ));
        }
        let file = format!("{name}.{version}.txt");
        if fixture::listed(page).contains_key(&key) {
            Err(format!(
                "fixture {file} is missing. A listed version is never regenerated: restore it from git."
            ))
        } else if may_write {
            std::fs::write(directory.join(&file), self.current.to_string())
                .map_err(|error| format!("cannot write {file}: {error}"))
        } else {
            Err(format!("format `{name}` has no fixture for version {version}: {record}."))
        }
    }

    /// Lists what the current types would misread or drop in data written in the format of the fixture `old`.
    fn incompatibilities(&self, old: &Fixture) -> Vec<String> {
        let changed = old.shape.iter().filter_map(|(path, was)| {
            let now = self.description(path).unwrap_or("absent");
            (!self.extends(path, was, now)).then(|| format!("{path}: was {was}, is now {now}"))
        });
        let changed: Vec<_> = changed.collect();
        if !changed.is_empty() {
            return changed;
        }
        let unreadable = old.samples.iter().filter_map(|(part, sample)| {
            self.read(part, sample).err().map(|error| format!("{part}: sample {sample}: {error}"))
        });
        unreadable.collect()
    }

    /// Looks up a recorded path. In JSON, a value on that path may have become optional.
    fn description(&self, path: &str) -> Option<&str> {
        let is_json = matches!(self.parts.get(part_of(path)), Some(Part::Json(_)));
        let is_relaxed = |now: &str| {
            is_json && now.len() > path.len() && now.replace('?', "") == path.replace('?', "")
        };
        let relaxed = || self.current.shape.iter().find(|it| is_relaxed(it.0)).map(|it| it.1);
        self.current.shape.get(path).or_else(relaxed).map(String::as_str)
    }

    fn extends(&self, path: &str, was: &str, now: &str) -> bool {
        match (members(was), members(now), self.parts.get(part_of(path))) {
            (Some((before, was)), Some((after, now)), Some(Part::Json(_))) => {
                before == after && was.iter().all(|member| now.contains(member))
            }
            (Some(("enum", was)), Some(("enum", now)), _) => now.starts_with(&was),
            _ => was == now,
        }
    }

    fn read(&self, part: &str, sample: &str) -> Result<(), Box<dyn Error>> {
        let part = self.parts.get(part).ok_or("the part is no longer declared")?;
        let now = match part {
            Part::Postcard(round_trip) | Part::Json(round_trip) => round_trip(sample)?,
            Part::Bytes(now) => now.clone(),
        };
        let is_intact = match part {
            Part::Json(_) => json_contains(&now.parse()?, &sample.parse()?),
            Part::Postcard(_) | Part::Bytes(_) => now == sample,
        };
        if is_intact { Ok(()) } else { Err(format!("is now written as {now}").into()) }
    }

    fn additions(&self, old: &Fixture) -> Vec<String> {
        let paths = self.current.shape.keys().filter(|path| !old.shape.contains_key(*path));
        // The samples of a traced part follow from its shape.
        let untraced = self.current.samples.iter().filter(|it| {
            !self.current.shape.keys().any(|path| part_of(path) == it.0)
                && !old.samples.contains(it)
        });
        paths.chain(untraced.map(|(part, _)| part)).map(|it| format!("{it}: new")).collect()
    }
}

/// Whether `new` equals `old`, apart from additional object fields at any depth.
pub fn json_contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| json_contains(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| json_contains(new, old))
        }
        _ => new == old,
    }
}

/// Reads a file below this crate's `fixtures` directory.
pub fn read_fixture(path: &str) -> String {
    fixture::read(&fixture::directory().join(path))
}

fn part_of(path: &str) -> &str {
    path.split(['.', '[', '?']).next().unwrap_or(path)
}

fn json_round_trip<T: Serialize + DeserializeOwned>(text: &str) -> Result<String, Box<dyn Error>> {
    Ok(serde_json::to_string(&serde_json::from_str::<T>(text)?)?)
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok())
        .collect()
}
