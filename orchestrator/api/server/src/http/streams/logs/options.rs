//! Parsing of PodLogOptions.

use jiff::{SignedDuration, Timestamp};
use podium_types::time::parse_time;

use crate::query::Query;
use crate::status::Status;
use crate::streams::{LogOptions, LogOutput};

/// Parses the log options of a request. `now` is the time at which it arrived.
pub(super) fn parse(
    query: &Query,
    now: Timestamp,
    container: String,
) -> Result<LogOptions, Status> {
    let tail: Option<i64> = query.number("tailLines")?;
    let tail_lines = tail.map(u64::try_from).transpose();
    let limit: Option<i64> = query.number("limitBytes")?;
    Ok(LogOptions {
        container,
        follow: query.flag("follow"),
        previous: query.flag("previous"),
        since: parse_since(query, now)?,
        tail_lines: tail_lines
            .map_err(|_| invalid("tailLines", tail, "must be greater than or equal to 0"))?,
        timestamps: query.flag("timestamps"),
        limit_bytes: match limit {
            Some(..1) => return Err(invalid("limitBytes", limit, "must be greater than 0")),
            limit => limit.and_then(|bytes| u64::try_from(bytes).ok()),
        },
        output: parse_stream(query.get("stream"), tail)?,
    })
}

/// Returns the start time that `sinceSeconds` or `sinceTime` specifies.
fn parse_since(query: &Query, now: Timestamp) -> Result<Option<Timestamp>, Status> {
    let seconds: Option<i64> = query.number("sinceSeconds")?;
    match (seconds, query.get("sinceTime")) {
        (Some(_), Some(_)) => {
            let reason = "at most one of `sinceTime` or `sinceSeconds` may be specified";
            Err(forbidden("sinceSeconds", reason))
        }
        (Some(..1), None) => Err(invalid("sinceSeconds", seconds, "must be greater than 0")),
        (Some(seconds), None) => Ok(now.checked_sub(SignedDuration::from_secs(seconds)).ok()),
        (None, Some(text)) => match parse_time(text) {
            Some(time) => Ok(Some(time)),
            None => {
                let message = format!("Invalid value: {text:?}: not a time");
                Err(reject_field("sinceTime", "FieldValueInvalid", &message))
            }
        },
        (None, None) => Ok(None),
    }
}

/// Parses the `stream` parameter. `None` selects both stdout and stderr.
fn parse_stream(name: Option<&str>, tail: Option<i64>) -> Result<Option<LogOutput>, Status> {
    let output = match name {
        None | Some("All") => return Ok(None),
        Some("Stdout") => LogOutput::Stdout,
        Some("Stderr") => LogOutput::Stderr,
        Some(other) => {
            let supported = r#"supported values: "All", "Stderr", "Stdout""#;
            let message = format!("Unsupported value: {other:?}: {supported}");
            return Err(reject_field("stream", "FieldValueNotSupported", &message));
        }
    };
    match tail {
        None => Ok(Some(output)),
        // The tail is taken before lines are filtered by stream.
        Some(_) => {
            let reason = "`tailLines` and specific `stream` are mutually exclusive for now";
            Err(forbidden("stream", reason))
        }
    }
}

fn invalid(field: &str, value: Option<i64>, reason: &str) -> Status {
    let message = format!("Invalid value: {}: {reason}", value.unwrap_or_default());
    reject_field(field, "FieldValueInvalid", &message)
}

fn forbidden(field: &str, reason: &str) -> Status {
    reject_field(field, "FieldValueForbidden", &format!("Forbidden: {reason}"))
}

fn reject_field(field: &str, reason: &str, message: &str) -> Status {
    Status::invalid_field("PodLogOptions \"\"", field, reason, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(query: &str) -> Result<LogOptions, String> {
        let now = "2026-11-21T10:00:00Z".parse().expect("a time");
        parse(&Query::parse(query), now, "c".to_owned()).map_err(|status| status.message)
    }

    #[test]
    fn all_log_options_parse() {
        let base = LogOptions { container: "c".to_owned(), ..LogOptions::default() };
        assert_eq!(read("stream=All&pretty=true"), Ok(base.clone()));
        let query =
            "follow=true&previous=1&timestamps=true&tailLines=0&limitBytes=9&sinceSeconds=60";
        let wanted = LogOptions {
            follow: true,
            previous: true,
            timestamps: true,
            tail_lines: Some(0),
            limit_bytes: Some(9),
            since: "2026-11-21T09:59:00Z".parse().ok(),
            ..base.clone()
        };
        assert_eq!(read(query), Ok(wanted));
        let errors = LogOptions { output: Some(LogOutput::Stderr), ..base };
        assert_eq!(read("stream=Stderr"), Ok(errors));
    }

    #[test]
    fn invalid_option_is_rejected_by_name() {
        for (query, message) in [
            ("sinceSeconds=0", "sinceSeconds: Invalid value: 0: must be greater than 0"),
            ("sinceTime=noon", "sinceTime: Invalid value: \"noon\": not a time"),
            (
                "sinceSeconds=1&sinceTime=2026-11-21T10:00:00Z",
                "sinceSeconds: Forbidden: at most one of",
            ),
            ("tailLines=-1", "tailLines: Invalid value: -1: must be greater than or equal to 0"),
            ("limitBytes=0", "limitBytes: Invalid value: 0: must be greater than 0"),
            ("stream=stdout", "stream: Unsupported value: \"stdout\": supported values: \"All\""),
            ("stream=Stdout&tailLines=1", "stream: Forbidden: `tailLines` and specific `stream`"),
        ] {
            let said = read(query).expect_err(query);
            let expected = format!("PodLogOptions \"\" is invalid: {message}");
            assert!(said.starts_with(&expected), "{query}: {said}");
        }
    }
}
