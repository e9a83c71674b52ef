//! Encodes and decodes configurations. [`crate::configuration`] describes the layout.

use std::collections::BTreeMap;

use super::{Configuration, ConfigurationError, Member, MemberRole};
use crate::types::NodeId;

/// The versions of the layout. Version 2 adds a *note* (opaque application data) to each member.
const WITHOUT_NOTES: u8 = 1;
const WITH_NOTES: u8 = 2;

impl Configuration {
    /// Appends the encoded configuration to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let has_notes = !self.notes.is_empty();
        out.push(if has_notes { WITH_NOTES } else { WITHOUT_NOTES });
        out.extend_from_slice(&self.cluster_version.to_le_bytes());
        let count = u16::try_from(self.members.len()).expect("validated when the configuration was created");
        out.extend_from_slice(&count.to_le_bytes());
        for member in &self.members {
            out.extend_from_slice(&member.id.get().to_le_bytes());
            out.push(member.role as u8);
            out.extend_from_slice(&member.newest_version.to_le_bytes());
            let texts = [&member.name, &member.peer_address, &member.client_address].map(String::as_bytes);
            for text in texts.into_iter().chain(has_notes.then(|| self.note(member.id))) {
                let length = u16::try_from(text.len()).expect("validated when the configuration was created");
                out.extend_from_slice(&length.to_le_bytes());
                out.extend_from_slice(text);
            }
        }
    }

    pub(crate) fn encoded(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes a configuration. Trailing bytes are an error.
    ///
    /// # Errors
    /// [`ConfigurationError`] names the invalid field. The bytes are corrupt, or a newer binary wrote them.
    pub fn decode(bytes: &[u8]) -> Result<Self, ConfigurationError> {
        let mut reader = Reader { bytes, offset: 0 };
        let version = reader.array::<1>("layout version")?[0];
        if !matches!(version, WITHOUT_NOTES | WITH_NOTES) {
            return Err(invalid_field("layout version", u64::from(version)));
        }
        let cluster_version = u32::from_le_bytes(reader.array("cluster version")?);
        let count = u16::from_le_bytes(reader.array("member count")?);
        Self::check_count(usize::from(count))?;
        let (mut members, mut notes) = (Vec::new(), BTreeMap::new());
        for _ in 0..count {
            let member = reader.member()?;
            if version == WITH_NOTES {
                notes.insert(member.id, reader.length_prefixed("member note")?.to_vec());
            }
            members.push(member);
        }
        // Reject version 2 without notes, so that each configuration has exactly one encoding.
        if version == WITH_NOTES && notes.values().all(Vec::is_empty) {
            return Err(invalid_field("layout version", u64::from(version)));
        }
        if reader.offset != bytes.len() {
            return Err(invalid_field("length", bytes.len() as u64));
        }
        if let Some(pair) = members.windows(2).find(|pair| pair[0].id >= pair[1].id) {
            return Err(invalid_field("member order", pair[1].id.get()));
        }
        Ok(Self::new(cluster_version, members)?.with_notes(notes))
    }
}

const fn invalid_field(field: &'static str, found: u64) -> ConfigurationError {
    ConfigurationError::Field { field, found }
}

struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize, field: &'static str) -> Result<&'a [u8], ConfigurationError> {
        let truncated = ConfigurationError::Truncated { field, found: self.bytes.len() };
        let taken = self.bytes.get(self.offset..self.offset + length).ok_or(truncated)?;
        self.offset += length;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], ConfigurationError> {
        let taken = self.take(N, field)?;
        Ok(*taken.first_chunk().expect("took N bytes"))
    }

    fn length_prefixed(&mut self, name: &'static str) -> Result<&'a [u8], ConfigurationError> {
        let length = u16::from_le_bytes(self.array(name)?);
        self.take(usize::from(length), name)
    }

    fn text(&mut self, name: &'static str) -> Result<String, ConfigurationError> {
        let bytes = self.length_prefixed(name)?;
        let text =
            std::str::from_utf8(bytes).map_err(|error| invalid_field(name, error.valid_up_to() as u64))?;
        Ok(text.to_owned())
    }

    fn member(&mut self) -> Result<Member, ConfigurationError> {
        let id = u64::from_le_bytes(self.array("member id")?);
        let role = self.array::<1>("member role")?[0];
        Ok(Member {
            id: NodeId::new(id).ok_or_else(|| invalid_field("member id", id))?,
            role: decode_role(role).ok_or_else(|| invalid_field("member role", u64::from(role)))?,
            newest_version: u32::from_le_bytes(self.array("member version")?),
            name: self.text("member name")?,
            peer_address: self.text("peer address")?,
            client_address: self.text("client address")?,
        })
    }
}

const fn decode_role(byte: u8) -> Option<MemberRole> {
    match byte {
        0 => Some(MemberRole::Voter),
        1 => Some(MemberRole::Learner),
        2 => Some(MemberRole::Promotable),
        3 => Some(MemberRole::Incoming),
        4 => Some(MemberRole::Outgoing),
        5 => Some(MemberRole::Demoting),
        6 => Some(MemberRole::Leaving),
        _ => None,
    }
}
