//! Syntax of the `host:port` addresses in flags and settings.

use std::net::{IpAddr, Ipv6Addr};

/// RocketMQ's environment variable for the list of name servers.
pub const NAME_SERVER_VARIABLE: &str = "NAMESRV_ADDR";

/// Splits a list separated by `;` (as in RocketMQ) or `,`, dropping whitespace and empty entries.
#[must_use]
pub fn split_list(list: &str) -> Vec<String> {
    list.split([',', ';']).map(str::trim).filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
}

/// Returns whether `host` is syntactically a host name or an IP address, without resolving it.
#[must_use]
pub fn is_host(host: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
    };
    let literal = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    let (ip, scope) = literal.split_once('%').unwrap_or((literal, "0"));
    is_name(host) || (ip.parse::<Ipv6Addr>().is_ok() && is_name(scope))
}

/// Checks that `address` is exactly one `host:port`.
pub fn check(address: &str) -> Result<(), String> {
    let reason = match address.rsplit_once(':') {
        _ if address.contains([',', ';']) => "expected one address, found a list",
        _ if address.contains("://") => "remove the URL scheme",
        None => "the port is missing",
        Some((_, port)) if port.parse::<u16>().is_err() => "the port must be a number up to 65535",
        Some((host, _)) if !is_host(host) => "the host must be a host name or an IP address",
        Some(_) => return Ok(()),
    };
    Err(format!("`{}` is not host:port: {reason}", address.escape_debug()))
}

/// Checks that `address` is a `host:port` that another machine could connect to.
pub fn check_destination(address: &str) -> Result<(), String> {
    check(address)?;
    match address.rsplit_once(':') {
        Some((host, port)) if !is_wildcard(host) && port.parse() != Ok(0_u16) => Ok(()),
        _ => {
            Err(format!("`{address}` is a listen address; expected a host and a port that clients can reach"))
        }
    }
}

/// Returns whether `host` stands for all interfaces.
#[must_use]
pub fn is_wildcard(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_split_at_commas_and_semicolons() {
        assert_eq!(split_list("a:1;b:2, c:3;"), ["a:1", "b:2", "c:3"]);
        assert!(split_list(" ;").is_empty());
    }

    #[test]
    fn only_a_single_host_and_port_is_accepted() {
        for valid in ["h1:9876", "mq_b-1.svc.:1", "127.0.0.1:0", "[::1]:1", "::1:8081", "[fe80::1%eth0]:1"] {
            assert_eq!(check(valid), Ok(()));
        }
        for invalid in
            ["", "h", ":1", "h:70000", "a:1;b:2", "a:1 b:2", " h:1", "http://h:1", "h:1:2", "${H}:1"]
        {
            assert!(check(invalid).is_err(), "{invalid}");
        }
    }
}
