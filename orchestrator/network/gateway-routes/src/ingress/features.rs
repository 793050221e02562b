//! The annotations of ingress-nginx that do not decide about access.

use std::time::Duration;

use podium_gateway_table::StringMatch;
use podium_gateway_table::policy::{Canary, Cors, CorsDialect, Limits, Policy, Rate};
use podium_gateway_table::template::Template;

use super::annotations::{Annotations, reject};
use crate::builder::{RouteProblem, TableBuilder};
use crate::settings::{parse_ranges, split_list};

const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";

/// Reads the settings that decide which resource a request gets. An error closes the Ingress.
pub(super) fn read_destination(
    annotations: &Annotations<'_>,
    policy: &mut Policy,
) -> Result<(), RouteProblem> {
    policy.rewrite = annotations.parse_template("rewrite-target")?;
    // The last one wins.
    for (name, default_status) in [("permanent-redirect", 301), ("temporal-redirect", 302)] {
        if let Some(location) = annotations.parse_template(name)? {
            // `read_optional` reports an invalid code.
            let status = read_redirect_code(annotations, &format!("{name}-code")).ok().flatten();
            policy.redirect = Some((status.unwrap_or(default_status), location));
        }
    }
    // As in nginx, a rewrite to an absolute URL is a redirect. It keeps the query unless the target has a `?`.
    let is_url = annotations.get("rewrite-target").is_some_and(|target| {
        ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start))
    });
    if is_url && policy.redirect.is_none() {
        let with_query = annotations.parse("rewrite-target", |target| {
            if target.contains('?') {
                Template::parse(target.trim_end_matches('?'))
            } else {
                Template::parse(&format!("{target}$is_args$args"))
            }
        })?;
        policy.redirect = with_query.map(|location| (302, location));
    }
    if let Some(prefix) = annotations.parse_template("x-forwarded-prefix")?
        && policy.rewrite.is_some()
    {
        policy.request_headers.push(("x-forwarded-prefix".to_owned(), prefix));
    }
    Ok(())
}

fn read_redirect_code(
    annotations: &Annotations<'_>,
    name: &str,
) -> Result<Option<u16>, RouteProblem> {
    annotations.parse(name, |text| {
        text.parse()
            .ok()
            .filter(|status| (300..=308).contains(status))
            .ok_or("it must be 300 to 308")
    })
}

/// Sets the headers that ingress-nginx adds to the usual ones. Applications trust them, so a client's values must not
/// pass.
pub(super) fn add_nginx_headers(policy: &mut Policy) {
    let headers = [
        ("x-scheme", "$scheme"),
        ("x-forwarded-scheme", "$scheme"),
        ("x-original-forwarded-for", "$remote_addr"),
    ];
    for (name, source) in headers {
        let value = Template::parse(source).expect("a known variable");
        policy.request_headers.push((name.to_owned(), value));
    }
}

/// Reads the settings whose failure does not block the Ingress: CORS, limits, the timeout and load balancing. As in
/// ingress-nginx, an invalid one is left out. Returns the problems, including those of values that are only validated
/// here.
pub(super) fn read_optional(
    annotations: &Annotations<'_>,
    policy: &mut Policy,
) -> Vec<RouteProblem> {
    policy.cors = annotations.is_on("enable-cors").then(|| read_cors(annotations));
    let results = [
        annotations
            .parse("proxy-body-size", parse_size)
            .map(|bytes| policy.body_bytes_max = bytes.filter(|bytes| *bytes > 0)),
        read_limits(annotations).map(|limits| policy.limits = limits),
        read_timeout(annotations).map(|timeout| policy.backend_timeout = timeout),
        annotations.parse_template("upstream-hash-by").map(|key| policy.hash_key = key),
        annotations.parse_word("affinity", "cookie").map(drop),
        read_redirect_code(annotations, "permanent-redirect-code").map(drop),
        read_redirect_code(annotations, "temporal-redirect-code").map(drop),
    ];
    results.into_iter().filter_map(Result::err).collect()
}

fn read_cors(annotations: &Annotations<'_>) -> Cors {
    let credentials = (!annotations.is_off("cors-allow-credentials"))
        .then(|| ("access-control-allow-credentials".to_owned(), "true".to_owned()));
    let defaults = [
        ("allow-methods", Some(CORS_METHODS)),
        ("allow-headers", Some(CORS_HEADERS)),
        ("expose-headers", None),
        ("max-age", Some("1728000")),
    ];
    let headers = defaults.into_iter().filter_map(|(name, default)| {
        let value = annotations.get(&format!("cors-{name}")).or(default)?;
        Some((format!("access-control-{name}"), value.replace(char::is_control, " ")))
    });
    Cors {
        origins: split_list(annotations.get("cors-allow-origin").unwrap_or("*"))
            .map(str::to_ascii_lowercase)
            .collect(),
        headers: headers.chain(credentials).collect(),
        dialect: CorsDialect::Nginx,
    }
}

#[derive(Debug, thiserror::Error)]
#[error("it must be a size such as 8m")]
struct InvalidSize;

fn parse_size(text: &str) -> Result<u64, InvalidSize> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let unit = match unit.to_ascii_lowercase().trim_end_matches(['b', 'i']) {
        "" => Some(1),
        "k" => Some(1 << 10),
        "m" => Some(1 << 20),
        "g" => Some(1 << 30),
        _ => None,
    };
    number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit?)).ok_or(InvalidSize)
}

fn read_timeout(annotations: &Annotations<'_>) -> Result<Option<Duration>, RouteProblem> {
    let parse = |text: &str| {
        text.trim_end_matches('s').parse::<u32>().map_err(|_| "it must be a number of seconds")
    };
    let read = annotations.parse("proxy-read-timeout", parse)?;
    let send = annotations.parse("proxy-send-timeout", parse)?;
    if read.is_none() && send.is_none() {
        return Ok(None);
    }
    // The proxy has one timeout, so the longer one applies. nginx's default is 60 seconds.
    let seconds = read.unwrap_or(60).max(send.unwrap_or(0));
    Ok((seconds > 0).then(|| Duration::from_secs(seconds.into())))
}

fn read_limits(annotations: &Annotations<'_>) -> Result<Limits, RouteProblem> {
    let multiplier = annotations.parse_number("limit-burst-multiplier")?.unwrap_or(5);
    let build_rate = |count: Option<u32>, seconds: u64| {
        Some(Rate {
            interval: Duration::from_secs(seconds).checked_div(count?)?,
            burst: count?.saturating_mul(multiplier),
        })
    };
    Ok(Limits {
        rates: [
            build_rate(annotations.parse_number("limit-rps")?, 1),
            build_rate(annotations.parse_number("limit-rpm")?, 60),
        ],
        in_flight_max: annotations
            .parse_number("limit-connections")?
            .filter(|count| *count > 0)
            .map(|count| count as usize),
        exempt_sources: annotations
            .parse("limit-allowlist", parse_ranges)?
            .or(annotations.parse("limit-whitelist", parse_ranges)?)
            .unwrap_or_default(),
    })
}

/// Returns the canary's settings, and the weights of the primary backend and of the canary.
pub(super) fn read_canary(
    builder: &mut TableBuilder<'_>,
    annotations: &Annotations<'_>,
) -> Result<(Canary, [u32; 2]), RouteProblem> {
    let weight = annotations.parse_number("canary-weight")?.unwrap_or(0);
    let total = annotations.parse_number("canary-weight-total")?.unwrap_or(0).max(100);
    let pattern = annotations.parse("canary-by-header-pattern", |pattern| {
        builder.add_expression(annotations.namespace, &format!(".*(?:{pattern}).*"))
    })?;
    let [header, value, cookie] =
        ["canary-by-header", "canary-by-header-value", "canary-by-cookie"]
            .map(|name| annotations.get(name).map(|text| format!("{text:.256}")));
    let primary_weight = total
        .checked_sub(weight)
        .ok_or_else(|| reject("canary-weight", format!("it must be at most {total}")))?;
    Ok((
        Canary {
            header,
            header_value: value.map(StringMatch::Exact).or(pattern.map(StringMatch::Like)),
            cookie,
        },
        [primary_weight, weight],
    ))
}
