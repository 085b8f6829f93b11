//! Chooses the addresses in a client's routes.
//!
//! The official clients call only these addresses and refresh them every 30 s at best, so they must outlive a leader and be
//! reachable from where the client stands. The client's own access point is both, because every node forwards requests.

use std::net::IpAddr;

use mq_protocol::v2;

use super::language::Language;
use crate::model::Route;

/// Returns the addresses at which a client reaches the broker group of `route`.
pub(super) fn for_client(
    language: Language,
    access_point: Option<&v2::Endpoints>,
    route: &Route,
    this_node: &str,
) -> v2::Endpoints {
    match (language, access_point.filter(|point| usable(point))) {
        // The native client follows leaders by itself. Without an access point nothing is known about a client's network.
        (Language::Native, _) | (Language::Other, None) => endpoints(&route.leader),
        (_, None) => endpoints(this_node),
        // Java fails over within a list, so it gets all members if it has dialed some. It shuffles them.
        (Language::Java, Some(point)) => members(route)
            .filter(|members| point.addresses.iter().all(|address| members.addresses.contains(address)))
            .unwrap_or_else(|| point.clone()),
        (Language::Node | Language::Rust500 | Language::DotNet, Some(point)) => {
            let this_node = endpoints(this_node);
            match point.addresses.contains(&this_node.addresses[0]) {
                true => this_node,
                false => v2::Endpoints { scheme: point.scheme, addresses: point.addresses[..1].to_vec() },
            }
        }
        (Language::Python | Language::Go | Language::Other, Some(point)) => point.clone(),
    }
}

/// Encodes one address with its scheme, which clients require.
pub(super) fn endpoints(address: &str) -> v2::Endpoints {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let scheme = match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => v2::AddressScheme::IPv4,
        Ok(IpAddr::V6(_)) => v2::AddressScheme::IPv6,
        Err(_) => v2::AddressScheme::DomainName,
    };
    let address = v2::Address { host: host.to_owned(), port: port.parse().unwrap_or(0) };
    v2::Endpoints { scheme: scheme as i32, addresses: vec![address] }
}

/// Returns whether the access point that a client reports can be used in a route.
fn usable(point: &v2::Endpoints) -> bool {
    let named = |address: &v2::Address| !address.host.is_empty() && (1..=65_535).contains(&address.port);
    let known = point.scheme() != v2::AddressScheme::Unspecified;
    known && !point.addresses.is_empty() && point.addresses.iter().all(named)
}

/// Lists a group's members, leader first. Returns `None` if only the leader is known, or if the protocol cannot express the
/// list: it allows one scheme, and only one domain name.
fn members(route: &Route) -> Option<v2::Endpoints> {
    let mut all = endpoints(&route.leader);
    if route.followers.is_empty() || all.scheme() == v2::AddressScheme::DomainName {
        return None;
    }
    for follower in route.followers.iter().map(|follower| endpoints(follower)) {
        if follower.scheme != all.scheme {
            return None;
        }
        all.addresses.extend(follower.addresses);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ClientInfo;

    const JAVA: (&str, &str) = ("JAVA", "5.2.0");
    const SINGLE_ADDRESS: [(&str, &str); 3] = [("HTTP", "1.0.8"), ("RUST", "5.0.0"), ("DOTNET", "5.2.1")];
    const LIST: [(&str, &str); 5] =
        [("GO", "5.1.3"), ("PYTHON", "5.1.2"), ("CPP", "5.1.1"), ("RUST", "5.1.0"), ("", "")];
    const IPS: &str = "10.0.0.2:1 10.0.0.1:1 10.0.0.3:1";

    fn list(addresses: &str) -> v2::Endpoints {
        let all: Vec<_> = addresses.split(' ').map(endpoints).collect();
        v2::Endpoints {
            scheme: all[0].scheme,
            addresses: all.into_iter().flat_map(|one| one.addresses).collect(),
        }
    }

    /// Asks the node 10.0.0.3:1 for the route to `members`, of which the first leads.
    fn route(client: (&str, &str), access_point: &str, members: &str) -> v2::Endpoints {
        let client = ClientInfo { language: client.0.into(), version: client.1.into(), ..Default::default() };
        let mut followers: Vec<_> = members.split(' ').map(str::to_owned).collect();
        let route = Route { leader: followers.remove(0), followers, ..Route::default() };
        for_client(Language::detect(&client), Some(&list(access_point)), &route, "10.0.0.3:1")
    }

    #[test]
    fn every_endpoint_has_one_address_and_a_scheme() {
        for (address, scheme, host, port) in [
            ("10.0.0.1:8081", v2::AddressScheme::IPv4, "10.0.0.1", 8081),
            ("b1.example.net:80", v2::AddressScheme::DomainName, "b1.example.net", 80),
            ("[::1]:8081", v2::AddressScheme::IPv6, "::1", 8081),
        ] {
            let encoded = endpoints(address);
            assert_eq!(encoded.scheme, scheme as i32);
            assert_eq!(encoded.addresses, [v2::Address { host: host.into(), port }]);
        }
    }

    #[test]
    fn client_from_outside_gets_only_its_access_point() {
        for client in [JAVA].into_iter().chain(SINGLE_ADDRESS).chain(LIST) {
            for point in ["192.0.2.1:1", "10.0.0.3:18081", "mq.example.net:1"] {
                assert_eq!(route(client, point, IPS), list(point), "{client:?}");
            }
        }
    }

    #[test]
    fn java_gets_the_members_only_if_it_dialed_members_and_they_form_a_list() {
        for point in ["10.0.0.3:1", "10.0.0.1:1 10.0.0.3:1"] {
            assert_eq!(route(JAVA, point, IPS), list(IPS));
        }
        for (point, members) in [
            ("b3:1", "b2:1 b1:1 b3:1"),
            ("10.0.0.3:1", "10.0.0.2:1 b1:1 10.0.0.3:1"),
            ("10.0.0.3:1", "10.0.0.2:1 [::1]:1 10.0.0.3:1"),
            ("10.0.0.3:1 192.0.2.1:1", IPS),
            // A group that is not on this node.
            ("10.0.0.3:1", "10.0.0.4:1"),
        ] {
            assert_eq!(route(JAVA, point, members), list(point), "{members}");
        }
    }

    #[test]
    fn list_is_echoed_only_to_clients_that_can_use_one() {
        let (inner, outer) = ("10.0.0.1:1 10.0.0.3:1", "192.0.2.1:1 192.0.2.3:1");
        for client in LIST {
            assert_eq!(route(client, inner, IPS), list(inner), "{client:?}");
        }
        for client in SINGLE_ADDRESS {
            assert_eq!(route(client, inner, IPS), list("10.0.0.3:1"), "{client:?}");
            assert_eq!(route(client, outer, IPS), list("192.0.2.1:1"), "{client:?}");
        }
    }

    #[test]
    fn native_client_gets_the_leader_and_an_unusable_access_point_is_not_echoed() {
        assert_eq!(route(("RUST", "raftmq-0.1.0"), "192.0.2.1:1", IPS), list("10.0.0.2:1"));
        assert_eq!(route(("", ""), ":1", IPS), list("10.0.0.2:1"));
        assert_eq!(route(("GO", "5.1.3"), "b1:0", IPS), list("10.0.0.3:1"));
    }
}
