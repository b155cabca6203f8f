//! What each of a cluster's CAs is good for at a stage of a [`Rotation`].
//!
//! Each CA is cross-signed by its predecessor, as in <https://www.rfc-editor.org/rfc/rfc4210#section-4.4>.
//! So a client needs only one root, and one that missed a rotation still reaches the servers.

use super::wire::{Rotation, RotationStage};

/// How many CAs are remembered. rustls follows at most six intermediate certificates.
pub(super) const MAX_AUTHORITIES: usize = 6;

/// The methods of [`Rotation`]. The default value has no CAs.
pub trait RotationExt {
    /// Whether the previous CA is still trusted.
    fn is_in_progress(&self) -> bool;
    /// The CAs that may certify a master. The last is the root that clients trust.
    fn trusted(&self) -> &[String];
    /// The CA that signs new certificates.
    fn signer(&self) -> Option<&String>;
    /// What a server presents after its own certificate, as PEM.
    fn chain(&self) -> String;
    /// The following stage.
    #[must_use]
    fn advanced(&self) -> Self;
}

fn signer_index(rotation: &Rotation) -> usize {
    usize::from(rotation.stage() == RotationStage::Announced)
}

impl RotationExt for Rotation {
    fn is_in_progress(&self) -> bool {
        self.stage() != RotationStage::Unspecified
    }

    fn trusted(&self) -> &[String] {
        self.authorities
            .get(..=usize::from(self.is_in_progress()))
            .unwrap_or_default()
    }

    fn signer(&self) -> Option<&String> {
        self.authorities.get(signer_index(self))
    }

    fn chain(&self) -> String {
        self.cross_certificates
            .get(signer_index(self)..)
            .unwrap_or_default()
            .concat()
    }

    fn advanced(&self) -> Self {
        let stage = match self.stage() {
            RotationStage::Announced => RotationStage::Signing,
            RotationStage::Signing | RotationStage::Unspecified => RotationStage::Unspecified,
        };
        Self {
            generation: self.generation + 1,
            stage: stage.into(),
            ..self.clone()
        }
    }
}
