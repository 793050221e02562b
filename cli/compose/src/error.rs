//! Errors and warnings, each with its place in a file.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

/// The origin of a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The file, relative to the project directory if it is inside.
    pub file: Arc<str>,
    /// The line, from 1. Zero stands for the whole file.
    pub line: usize,
    /// The nearest key, which may be empty.
    pub key: Arc<str>,
}

#[derive(Debug, thiserror::Error)]
#[error("{location}: {kind}")]
pub struct Error {
    pub location: Location,
    pub kind: ErrorKind,
}

#[derive(Debug, thiserror::Error)]
pub enum ErrorKind {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("invalid YAML: {0}")]
    Yaml(String),
    #[error("the key is already defined in line {0}")]
    DuplicateKey(usize),
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("{value:?} is not {expected}")]
    Invalid { value: String, expected: &'static str },
    #[error("`{0}` is required")]
    Missing(&'static str),
    #[error("invalid interpolation; write `$$` for a literal dollar sign")]
    Interpolation,
    #[error("required variable {name} has no value: {message}")]
    RequiredVariable { name: String, message: String },
    #[error("{kind} {name} is not defined")]
    Undefined { kind: &'static str, name: String },
    #[error("{kind} {name} conflicts with another one; rename one of them")]
    Conflict { kind: &'static str, name: String },
    #[error("{0} is part of a cycle")]
    Cycle(String),
    #[error("unknown key; check its spelling and indentation")]
    UnknownKey,
    /// Podium cannot honour the value. The text gives the reason and the advice.
    #[error("{0}")]
    Unsupported(&'static str),
    /// The application would not work as in Docker. The text gives the reason and the advice.
    #[error("{0}")]
    Incompatible(String),
    #[error("the external {kind} {name} does not exist in the stack's namespace; {advice}")]
    MissingExternal { kind: &'static str, name: String, advice: String },
    #[error(
        "claim {0} exists, but does not belong to this stack; to use it, declare a volume with `external: true` and `name: {0}`"
    )]
    ForeignClaim(String),
    #[error("claim {claim} has an invalid annotation {annotation}: {cause}. {remedy}")]
    InvalidAnnotation { claim: String, annotation: &'static str, cause: Box<str>, remedy: Box<str> },
    #[error(
        "claim {0} is a copy of a volume whose layout is unknown. Give this volume `x-podium: {{directory: data}}` if that volume was a \
         stack's, or `x-podium: {{directory: .}}` to mount the whole claim"
    )]
    UnknownLayout(String),
    #[error(
        "claim {0} is being deleted; wait until it is gone, then bring it back with `podium undelete pvc/NAME -n STACK` or deploy again"
    )]
    TerminatingClaim(String),
    #[error(
        "{target} would start empty, but has its data in claim {claim} ({origin}). To keep using the data, restore the earlier name or \
         path, or mount a volume that has `external: true` and `name: {claim}`. To start empty and keep that claim, pass --empty-volumes"
    )]
    Renamed { target: String, claim: String, origin: String },
    #[error(
        "{target} would start with another directory, but has its data in {directory} of claim {claim}. To keep using the data, restore \
         the earlier path. If you have moved the data within the claim, or want to start empty, pass --empty-volumes"
    )]
    Moved { target: String, claim: String, directory: String },
    #[error(
        "{target} would no longer have the data in claim {claim}, because it is now only read or has several pods at a time. To keep using the \
         data, mount a volume that has `external: true` and `name: {claim}`. Otherwise pass --empty-volumes, or delete that claim"
    )]
    Abandoned { target: String, claim: String },
    #[error(
        "claims {first} and {second} are on different machines, so services cannot share both; use one service for each, or copy the \
         data to one volume"
    )]
    SeparateMachines { first: String, second: String },
    #[error(
        "{} has more than {mebibytes} MiB, which is too much for Secrets. Only a bind mount of a deployed stack can be larger", path.display()
    )]
    TooLarge { path: PathBuf, mebibytes: u64 },
}

/// A harmless difference from Docker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    pub location: Location,
    pub message: String,
}

impl Location {
    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        Error { location: self.clone(), kind }
    }

    pub(crate) fn invalid(&self, value: &str, expected: &'static str) -> Error {
        self.error(ErrorKind::Invalid { value: value.to_owned(), expected })
    }

    pub(crate) fn undefined(&self, kind: &'static str, name: &str) -> Error {
        self.error(ErrorKind::Undefined { kind, name: name.to_owned() })
    }

    pub(crate) fn warning(&self, message: impl Into<String>) -> Warning {
        Warning { location: self.clone(), message: message.into() }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.file)?;
        if self.line > 0 {
            write!(formatter, ":{}", self.line)?;
        }
        if !self.key.is_empty() {
            write!(formatter, ": {}", self.key)?;
        }
        Ok(())
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.location, self.message)
    }
}
