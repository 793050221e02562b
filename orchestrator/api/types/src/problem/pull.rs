//! Reads the cause of a failed image pull from its message. `podium_images` writes the messages and cannot depend on
//! this crate, so a test in the agent checks the round trip.

/// The reason why a pull from one endpoint (the registry or a mirror) failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    NotFound,
    Unauthorized,
    RateLimit,
    ServerError,
    NotARegistry,
    Dns,
    Proxy,
    Untrusted,
    Validity,
    WrongName,
    PlainHttp,
    TlsRequired,
    Connection,
}

/// Substrings of pull error messages, and the cause that each indicates. The first match wins.
const PATTERNS: &[(&str, Cause)] = &[
    (": 401: ", Cause::Unauthorized),
    (": 403: ", Cause::Unauthorized),
    ("unexpected answer: 429", Cause::RateLimit),
    ("unexpected answer: 5", Cause::ServerError),
    ("unexpected answer: ", Cause::NotARegistry),
    (" not found: ", Cause::NotFound),
    ("proxy connection failed", Cause::Proxy),
    ("failed to lookup address", Cause::Dns),
    ("certificate expired", Cause::Validity),
    ("certificate not valid yet", Cause::Validity),
    ("certificate not valid for name", Cause::WrongName),
    ("failed to verify certificate", Cause::Untrusted),
    ("HTTP response to HTTPS client", Cause::PlainHttp),
    ("HTTP request to an HTTPS server", Cause::TlsRequired),
    (": manifest ", Cause::Connection),
    (": blob ", Cause::Connection),
];

/// Why an image that a registry has cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unusable {
    Unsigned,
    OtherPlatform,
    Damaged,
}

impl Cause {
    /// Reads the error of one registry or mirror.
    #[must_use]
    pub fn find(message: &str) -> Option<Self> {
        if message.contains("digest mismatch") {
            return None;
        }
        PATTERNS.iter().find(|(pattern, _)| message.contains(pattern)).map(|(_, cause)| *cause)
    }
}

impl Unusable {
    #[must_use]
    pub fn find(message: &str) -> Self {
        if message.contains(" is not signed by ") {
            Self::Unsigned
        } else if message.contains("no match for platform") {
            Self::OtherPlatform
        } else {
            Self::Damaged
        }
    }
}
