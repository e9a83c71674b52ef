//! The contents of a node's access file.

use std::collections::BTreeMap;

use kv_client::command::CertificateLogin;
use raft_core::types::LogIndex;
use serde::{Deserialize, Deserializer, Serialize};

use super::Access;

type Certificates = BTreeMap<String, CertificateLogin>;

/// All that decides who may do what, as of a log entry. The limits of roles are not part of it.
#[derive(Serialize, Deserialize)]
pub struct SavedAccess {
    index: LogIndex,
    access: Access,
    /// The file ends before this field if it is empty, as it always is before cluster version 8.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "empty_if_absent")]
    certificates: Certificates,
}

#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
fn empty_if_absent<'de, D: Deserializer<'de>>(rest: D) -> Result<Certificates, D::Error> {
    Ok(Certificates::deserialize(rest).unwrap_or_default())
}

impl SavedAccess {
    pub fn new(index: LogIndex, access: &Access) -> Self {
        Self { index, access: access.clone(), certificates: access.certificates.clone() }
    }

    pub fn into_parts(self) -> (LogIndex, Access) {
        (self.index, Access { certificates: self.certificates, ..self.access })
    }
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::encode_head;

    use super::*;
    use crate::testing::access_with_user;

    #[test]
    fn certificates_extend_the_format_only_if_there_are_any() {
        let (mut access, _) = access_with_user("ann");
        let index = LogIndex(9);
        let encode = |access: &Access| encode_head(&SavedAccess::new(index, access));
        let decode = |bytes: &[u8]| postcard::from_bytes::<SavedAccess>(bytes).unwrap().into_parts();
        assert_eq!(encode(&access), encode_head(&(index, &access)));
        assert_eq!(decode(&encode(&access)), (index, access.clone()));
        access.certify("ann", &CertificateLogin::new(5, "ca".to_owned())).unwrap();
        assert_eq!(decode(&encode(&access)), (index, access));
    }
}
