//! Chooses the address of a master that listens on all interfaces and was given none to advertise.

use std::net::SocketAddr;

use mete_client::address::wildcard_port;

use super::Master;

impl Master {
    /// Updates the advertised address from the state. A joining master has none until the log
    /// brings its record, because a guess would replace the address that it was added with.
    pub(super) fn choose_address(&mut self) {
        let Some(best) = self.interfaces.first() else {
            return;
        };
        let own_id = self.replica.identity().node;
        let chosen = self.read_state(|state| match state.master(own_id) {
            Some(record) if retains(&record.address, state.masters().count(), &self.interfaces) => {
                Some(record.address.clone())
            }
            Some(record) => {
                if self.advertised.is_empty() && !record.address.is_empty() {
                    tracing::warn!(recorded = record.address, advertised = %best, "other machines cannot reach this master at its recorded address, so it advertises another; --advertise overrides the choice");
                }
                Some(best.to_string())
            }
            None => self.replica.members().has(own_id).then(|| best.to_string()),
        });
        if let Some(address) = chosen.filter(|address| *address != self.advertised) {
            tracing::info!(
                address,
                "advertising this address; --advertise sets another"
            );
            self.advertised = address;
        }
    }
}

/// An operator gave the addresses of several masters, and they may be behind NAT. A single master
/// records its own, so it replaces an IP address that its machine no longer has.
fn retains(recorded: &str, masters: usize, interfaces: &[SocketAddr]) -> bool {
    let is_stale = recorded.parse().is_ok_and(|it| !interfaces.contains(&it));
    !recorded.is_empty() && wildcard_port(recorded).is_none() && (masters > 1 || !is_stale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_address_stays_unless_stale() {
        let interfaces = ["10.0.0.1:7443", "10.1.0.1:7443"].map(|it| it.parse().expect("valid"));
        for (recorded, in_single, in_three) in [
            ("10.1.0.1:7443", true, true),
            ("m1.example:7443", true, true),
            ("203.0.113.7:17443", false, true),
            ("127.0.0.1:7443", false, true),
            ("0.0.0.0:7443", false, false),
            ("[::]:7443", false, false),
            ("", false, false),
        ] {
            let actual = [1, 3].map(|masters| retains(recorded, masters, &interfaces));
            assert_eq!(actual, [in_single, in_three], "{recorded}");
        }
    }
}
