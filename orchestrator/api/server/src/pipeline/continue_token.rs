//! Continue tokens for list pagination, which encode a revision and a page's last key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::status::Status;

const VERSION: &str = "meta.k8s.io/v1";

/// A decoded continue token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ContinueToken {
    /// The revision at which all pages are read. `None` means the latest state, and is used after the original revision
    /// was compacted.
    pub(super) revision: Option<u64>,
    /// The last store key of the previous page, without the list's key prefix.
    pub(super) after: String,
}

#[derive(Serialize, Deserialize)]
struct EncodedToken {
    v: String,
    rv: i64,
    /// The last key of the previous page followed by a NUL byte, which is the smallest key that sorts after it.
    start: String,
}

impl ContinueToken {
    pub(super) fn print(&self) -> String {
        let rv = self.revision.map_or(-1, |revision| i64::try_from(revision).unwrap_or(i64::MAX));
        let start = format!("{}\0", self.after);
        let wire = EncodedToken { v: VERSION.to_owned(), rv, start };
        // Strings and numbers always have a JSON form.
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&wire).unwrap_or_default())
    }

    pub(super) fn parse(token: &str) -> Result<Self, Status> {
        let invalid =
            |detail: &str| Status::bad_request(format!("continue key is not valid: {detail}"));
        let bytes = URL_SAFE_NO_PAD
            .decode(token.trim_end_matches('='))
            .map_err(|error| invalid(&error.to_string()))?;
        let wire: EncodedToken =
            serde_json::from_slice(&bytes).map_err(|error| invalid(&error.to_string()))?;
        if wire.v != VERSION {
            let detail = format!("server does not recognize this encoded version {:?}", wire.v);
            return Err(invalid(&detail));
        }
        let Some(after) = wire.start.strip_suffix('\0').filter(|after| !after.is_empty()) else {
            return Err(invalid("encoded start key empty"));
        };
        let revision = match wire.rv {
            -1 => None,
            0 => {
                return Err(invalid(
                    "incorrect encoded start resourceVersion (version meta.k8s.io/v1)",
                ));
            }
            rv => Some(u64::try_from(rv).map_err(|_| invalid("negative resourceVersion"))?),
        };
        Ok(Self { revision, after: after.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use proptest::prelude::*;

    use super::ContinueToken;

    #[test]
    fn forged_tokens_are_rejected() {
        let token = |text: &str| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(text);
        for bad in [
            "!".to_owned(),
            String::new(),
            token("{}"),
            token(r#"{"v":"meta.k8s.io/v2","rv":1,"start":"a\u0000"}"#),
            token(r#"{"v":"meta.k8s.io/v1","rv":0,"start":"a\u0000"}"#),
            token(r#"{"v":"meta.k8s.io/v1","rv":-7,"start":"a\u0000"}"#),
            token(r#"{"v":"meta.k8s.io/v1","rv":1,"start":""}"#),
        ] {
            let status = ContinueToken::parse(&bad).expect_err(&bad);
            assert_eq!(status.code, 400, "{bad}");
            assert!(status.message.starts_with("continue key is not valid"), "{}", status.message);
        }
    }

    proptest! {
        #[test]
        fn token_round_trips(revision in prop::option::of(1..=i64::MAX as u64), after in "[a-z0-9/.-]{1,40}") {
            let continuation = ContinueToken { revision, after };
            prop_assert_eq!(ContinueToken::parse(&continuation.print()), Ok(continuation));
        }
    }

    #[test]
    fn continue_token_format_matches_its_fixtures() {
        podium_formats::Format::new("continue-token", 1)
            .json::<super::EncodedToken>("token")
            .check();
    }
}
