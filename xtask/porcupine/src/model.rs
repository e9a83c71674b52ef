//! The sequential specification of one key.

use serde::Deserialize;

/// One call's part on one key: a line that `kv-service/chaos/export.rs` or the test `replica_faults` has written.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Call {
    pub(crate) key: String,
    pub(crate) began_ns: i64,
    pub(crate) ended_ns: i64,
    /// The mod revision that a write gives the key. It does not constrain the order.
    pub(crate) revision: u64,
    pub(crate) is_unknown: bool,
    pub(crate) is_serializable: bool,
    pub(crate) steps: Vec<Step>,
}

/// An observation or a change. All steps of a call are atomic.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    Read(Option<String>),
    Exists(bool),
    Length(usize),
    Number(i64),
    CompareValue { value: String, is_equal: bool },
    CompareRevision { revision: u64, is_equal: bool },
    Put(String),
    Append(String),
    Increment(i64),
    Delete,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    value: Option<String>,
    mod_revision: u64,
}

impl Key {
    /// Returns `false` if the step's observation contradicts this state.
    fn apply(&mut self, step: &Step, revision: u64) -> bool {
        let written = |value| Self { value: Some(value), mod_revision: revision };
        let text = self.value.as_deref().unwrap_or_default();
        match step {
            Step::Read(value) => return self.value == *value,
            Step::Exists(exists) => return self.value.is_some() == *exists,
            Step::Length(length) => return text.len() == *length,
            Step::Number(number) => return self.number() == Some(*number),
            Step::CompareValue { value, is_equal } => {
                return (self.value.as_ref() == Some(value)) == *is_equal;
            }
            Step::CompareRevision { revision, is_equal } => {
                return (self.mod_revision == *revision) == *is_equal;
            }
            Step::Put(value) => *self = written(value.clone()),
            Step::Append(suffix) => *self = written(format!("{text}{suffix}")),
            Step::Increment(delta) => {
                if let Some(number) = self.number() {
                    *self = written((number + delta).to_string());
                }
            }
            Step::Delete => *self = Self::default(),
        }
        true
    }

    fn number(&self) -> Option<i64> {
        self.value.as_deref().unwrap_or("0").parse().ok()
    }
}

impl porcupine_rs::Model for Key {
    type State = Self;
    type Op = Call;
    type Metadata = ();

    fn init() -> Self {
        Self::default()
    }

    fn step(state: &Self, call: &Call) -> (bool, Self) {
        let mut next = state.clone();
        let is_legal = call.steps.iter().all(|step| next.apply(step, call.revision));
        (is_legal, next)
    }
}

impl Call {
    /// If this call alone determines the key's next state, returns a call that creates that state from any other.
    pub(crate) fn as_overwrite(&self) -> Option<Self> {
        let step = match &self.steps[..] {
            [.., last @ (Step::Put(_) | Step::Delete)] => last.clone(),
            [Step::Number(number), Step::Increment(delta)]
            | [Step::Number(number), Step::Increment(delta), Step::Read(_)] => {
                Step::Put((number + delta).to_string())
            }
            _ => return None,
        };
        Some(Self { steps: vec![step], ..self.clone() })
    }
}
