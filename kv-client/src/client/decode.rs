//! Decodes the response to each kind of request, and checks its type.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::command::records::{Page, Record};
use crate::command::{KeyValues, Outcome};
use crate::error::Problem;
use crate::protocol::{Answer, Member, Stamp, TimeError, decode_head};
use crate::response::Versioned;

/// A frame's tail (its raw payload) is copied if it has fewer bytes than this. Without the copy, a
/// short value would keep the whole read buffer in memory.
const COPY_BELOW: usize = 4096;

pub(super) fn outcome(answer: Answer, tail: Bytes) -> Result<(Outcome, Bytes), Problem> {
    match answer {
        Answer::Applied(outcome) => Ok((outcome, copy_if_small(tail))),
        _ => Err(Problem::Unexpected { expected: "outcome of a command" }),
    }
}

pub(super) fn value(answer: Answer, tail: Bytes) -> Result<Option<Versioned>, Problem> {
    match answer {
        Answer::Value(meta) => Ok(meta.map(|meta| Versioned { bytes: copy_if_small(tail), meta })),
        _ => Err(Problem::Unexpected { expected: "value" }),
    }
}

pub(super) fn page(answer: Answer, tail: Bytes) -> Result<Page, Problem> {
    let Answer::Page { count, more, total } = answer else {
        return Err(Problem::Unexpected { expected: "page" });
    };
    let tail = copy_if_small(tail);
    let records = KeyValues::new(&tail).map(|pair| pair.map(|pair| Record::from_pair(pair, &tail)));
    let records = records.collect::<Result<Vec<_>, _>>().map_err(Problem::Page)?;
    if records.len() != count as usize || (more && records.is_empty()) {
        return Err(Problem::Unexpected { expected: "page with the stated number of records" });
    }
    Ok(Page { records, more, total })
}

/// The stamps in a reply, by revision.
pub(super) type Stamps = BTreeMap<u64, Stamp>;

/// Splits off the stamps that precede the records.
pub(super) fn stamps(tail: &Bytes) -> Result<(Stamps, Bytes), Problem> {
    match postcard::take_from_bytes(tail) {
        Ok((stamps, records)) => Ok((stamps, tail.slice_ref(records))),
        Err(_) => Err(Problem::Unexpected { expected: "times and users of the revisions" }),
    }
}

pub(super) fn revision_at(answer: Answer, _tail: Bytes) -> Result<Result<u64, TimeError>, Problem> {
    match answer {
        Answer::RevisionAt(revision) => Ok(revision),
        _ => Err(Problem::Unexpected { expected: "revision" }),
    }
}

pub(super) fn status<T: DeserializeOwned>(answer: Answer, tail: Bytes) -> Result<T, Problem> {
    match answer {
        Answer::Status => serde_json::from_slice(&tail).map_err(|error| Problem::Status(Arc::new(error))),
        _ => Err(Problem::Unexpected { expected: "status" }),
    }
}

pub(super) fn members(answer: Answer, _tail: Bytes) -> Result<Vec<Member>, Problem> {
    match answer {
        Answer::Members(members) => Ok(members),
        _ => Err(Problem::Unexpected { expected: "list of members" }),
    }
}

pub(super) fn members_changed(answer: Answer, _tail: Bytes) -> Result<(), Problem> {
    match answer {
        Answer::MembersChanged => Ok(()),
        _ => Err(Problem::Unexpected { expected: "confirmation of the membership change" }),
    }
}

pub(super) fn leader_moved(answer: Answer, _tail: Bytes) -> Result<u64, Problem> {
    match answer {
        Answer::LeaderMoved { to } => Ok(to),
        _ => Err(Problem::Unexpected { expected: "id of the new leader" }),
    }
}

pub(super) fn access<T: DeserializeOwned>(answer: Answer, tail: Bytes) -> Result<T, Problem> {
    match answer {
        Answer::Access => decode_head(&tail).map_err(Problem::Head),
        _ => Err(Problem::Unexpected { expected: "list of users and roles" }),
    }
}

fn copy_if_small(tail: Bytes) -> Bytes {
    if tail.len() < COPY_BELOW { Bytes::copy_from_slice(&tail) } else { tail }
}
