//! The join token: `mete1:MASTERS:CA-HASH:SECRET`.

use std::fmt;
use std::str::FromStr;

use super::{fingerprint, hex};

const PREFIX: &str = "mete1:";
const MAX_LEN: usize = 4096;

/// Everything that a machine needs to find a cluster, recognize it and join it.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The masters, as `host:port`.
    pub masters: Vec<String>,
    /// The fingerprint of the CA certificate.
    pub authority: String,
    /// 128 random bits, in hexadecimal.
    pub secret: String,
}

impl JoinToken {
    /// A token with a new secret, for the CA certificate in this PEM text.
    #[must_use]
    pub fn generate(masters: Vec<String>, authority: &str) -> Self {
        Self {
            masters,
            authority: fingerprint(authority.as_bytes()),
            secret: hex(&rand::random::<[u8; 16]>()),
        }
    }

    /// The hash under which the masters store it.
    #[must_use]
    pub fn id(&self) -> String {
        fingerprint(self.secret.as_bytes())
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let masters = self.masters.join(",");
        write!(f, "{PREFIX}{masters}:{}:{}", self.authority, self.secret)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JoinToken").field(&self.id()).finish()
    }
}

impl FromStr for JoinToken {
    /// It never repeats the text, which may hold a secret.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_LEN {
            return Err("a join token has at most 4096 bytes");
        }
        // Pasting brings quotes and invisible characters along.
        let rest = text
            .trim_matches(|c: char| !c.is_alphanumeric())
            .strip_prefix(PREFIX);
        let mut parts = rest
            .ok_or("a join token starts with mete1:")?
            .rsplitn(3, ':');
        let mut digits = |count: usize| {
            let is_valid =
                |it: &&str| it.len() == count && it.bytes().all(|b| b.is_ascii_hexdigit());
            let part = parts.next().filter(is_valid).map(str::to_ascii_lowercase);
            part.ok_or("the join token is incomplete or damaged; copy it again, as one line")
        };
        let (secret, authority) = (digits(32)?, digits(64)?);
        let masters = parts.next().unwrap_or_default().split(',');
        let masters: Result<_, _> = masters.map(mete_common::values::host_port).collect();
        Ok(Self {
            masters: masters.map_err(|_| "the join token has an invalid master address")?,
            authority,
            secret,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> JoinToken {
        JoinToken::generate(vec!["m1:7443".into(), "[fd00::2]:7443".into()], "ca")
    }

    #[test]
    fn round_trips_and_rejects_truncation() {
        let token = token();
        let text = token.to_string();
        assert!(!format!("{token:?}").contains(&token.secret));
        assert_eq!(format!(" '{text}'\u{200b}\r\n").parse(), Ok(token));
        assert!((0..text.len()).all(|end| text[..end].parse::<JoinToken>().is_err()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn mutations_fail_or_round_trip(at in 0..126_usize, cut in 0..4_usize, with in "([:,a0\\[]|.){0,4}") {
            let mut text = token().to_string();
            text.replace_range(at..text.len().min(at + cut), &with);
            if let Ok(read) = text.parse::<JoinToken>() {
                prop_assert_eq!((read.secret.len(), read.authority.len()), (32, 64));
                prop_assert_eq!(read.to_string().parse(), Ok(read));
            }
        }
    }
}
