//! A linearizability checker for a single key: the search of Wing and Gong, with Lowe's
//! memoization. It picks an operation that no remaining one precedes in real time, checks its
//! result against the current value, and continues with the rest.

use std::collections::HashSet;

/// An operation on the key. A `Get` includes the value that it returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Put(Vec<u8>),
    Append(Vec<u8>),
    Delete,
    Get(Option<Vec<u8>>),
}

/// An operation with its start and end times, which may be any numbers that order events.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) start: u64,
    /// The completion time. `u64::MAX` if unknown, so it may take effect at any later time.
    pub(crate) end: u64,
    pub(crate) action: Action,
    /// Whether the operation may never have taken effect.
    pub(crate) optional: bool,
    /// The log index, if known. Operations that have one are linearized in that order. It is set
    /// for operations without a response, because trying all their orders would take too long.
    pub(crate) log_index: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Linearizable,
    Not,
    /// The search exceeded its state budget without a verdict, which counts as a failure.
    OverBudget,
}

/// A search state: the set of operations linearized so far, and the resulting value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// All operations before this index, in start order, are linearized, except for `skipped`.
    frontier: usize,
    /// The operations before `frontier` that are not linearized yet, at most one per client.
    skipped: Vec<usize>,
    value: Value,
}

/// The value of the key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Value {
    None,
    Some(Vec<u8>),
    /// A value that no get returned, even as a prefix. All such values are equivalent.
    Unseen,
}

impl State {
    /// Whether all remaining operations are optional.
    fn is_end(&self, operations: &[Operation]) -> bool {
        let rest = self.skipped.iter().copied().chain(self.frontier..operations.len());
        rest.into_iter().all(|i| operations[i].optional)
    }

    /// The operations that may be linearized next: those that started before any remaining
    /// operation ended.
    fn next(&self, operations: &[Operation], before: &[Option<usize>]) -> Vec<usize> {
        let mut next = self.skipped.clone();
        let mut first_end = next.iter().map(|&i| operations[i].end).min().unwrap_or(u64::MAX);
        for (i, operation) in operations.iter().enumerate().skip(self.frontier) {
            if operation.start > first_end {
                break;
            }
            next.push(i);
            first_end = first_end.min(operation.end);
        }
        let is_done = |i: usize| i < self.frontier && !self.skipped.contains(&i);
        next.retain(|&i| operations[i].start <= first_end && before[i].is_none_or(is_done));
        next
    }

    /// The state after linearizing operation `i`. `None` if its result contradicts the value.
    fn after(&self, i: usize, operation: &Operation, gets: &[&[u8]]) -> Option<State> {
        let value = operation.action.after(&self.value, gets)?;
        let mut skipped = self.skipped.clone();
        skipped.retain(|&other| other != i);
        skipped.extend(self.frontier..i);
        Some(State { frontier: self.frontier.max(i + 1), skipped, value })
    }
}

/// Whether some order of `operations` explains all results. Visits at most `states_each` states per
/// operation.
pub(crate) fn check(operations: &[Operation], states_each: usize) -> Verdict {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|operation| operation.start);
    let budget = states_each * (operations.len() + 1);
    let mut seen = HashSet::new();
    let mut stack = vec![State { frontier: 0, skipped: Vec::new(), value: Value::None }];
    let gets = gets(&operations);
    let before = before(&operations);
    while let Some(state) = stack.pop() {
        let mut next = state.next(&operations, &before);
        if state.is_end(&operations) {
            return Verdict::Linearizable;
        }
        if seen.len() >= budget {
            return Verdict::OverBudget;
        }
        // The operation that ends first is the best guess, so push it onto the stack last.
        next.sort_by_key(|&i| std::cmp::Reverse(operations[i].end));
        let states = next.into_iter().filter_map(|i| state.after(i, &operations[i], &gets));
        for state in states {
            if seen.insert(state.clone()) {
                stack.push(state);
            }
        }
    }
    Verdict::Not
}

/// For each operation, its predecessor by log index, if it has one.
fn before(operations: &[Operation]) -> Vec<Option<usize>> {
    let mut indexed: Vec<_> =
        (0..operations.len()).filter(|&i| operations[i].log_index.is_some()).collect();
    indexed.sort_by_key(|&i| operations[i].log_index);
    let mut before = vec![None; operations.len()];
    for pair in indexed.windows(2) {
        before[pair[1]] = Some(pair[0]);
    }
    before
}

/// The distinct values that gets returned, sorted.
fn gets(operations: &[Operation]) -> Vec<&[u8]> {
    let mut gets: Vec<_> = operations
        .iter()
        .filter_map(|operation| match &operation.action {
            Action::Get(Some(value)) => Some(&value[..]),
            _ => None,
        })
        .collect();
    gets.sort_unstable();
    gets.dedup();
    gets
}

impl Action {
    /// The key's value after this operation. `None` if the operation's result is impossible.
    fn after(&self, before: &Value, gets: &[&[u8]]) -> Option<Value> {
        let value = match (self, before) {
            (Action::Put(value), _) => value.clone(),
            (Action::Append(_), Value::Unseen) => return Some(Value::Unseen),
            (Action::Append(value), Value::None) => value.clone(),
            (Action::Append(value), Value::Some(before)) => [&before[..], value].concat(),
            (Action::Delete, _) => return Some(Value::None),
            (Action::Get(None), Value::None) => return Some(Value::None),
            (Action::Get(Some(got)), Value::Some(before)) if got == before => {
                return Some(Value::Some(before.clone()));
            }
            (Action::Get(_), _) => return None,
        };
        let next = gets.partition_point(|get| *get < &value[..]);
        let is_seen = gets.get(next).is_some_and(|get| get.starts_with(&value));
        Some(if is_seen { Value::Some(value) } else { Value::Unseen })
    }

    /// A naive version of `after`, for the brute-force reference checker.
    fn naive_after(&self, before: Option<&[u8]>) -> Option<Option<Vec<u8>>> {
        match self {
            Action::Put(value) => Some(Some(value.clone())),
            Action::Append(value) => Some(Some([before.unwrap_or_default(), value].concat())),
            Action::Delete => Some(None),
            Action::Get(value) => (value.as_deref() == before).then(|| before.map(<[u8]>::to_vec)),
        }
    }
}

/// Compares the checker with a brute-force search on small random histories, about half of which
/// are not linearizable.
pub(crate) fn self_test(histories: u64) -> Result<(), String> {
    let mut rng = harness::rng::Rng::new(4711);
    let (mut right, mut wrong) = (0, 0);
    for _ in 0..histories {
        let operations: Vec<_> = (0..rng.between(1, 5))
            .map(|i| {
                let start = rng.below(12);
                let optional = rng.permille(200);
                let token = vec![b'a' + i as u8];
                let action = match rng.below(5) {
                    0 => Action::Put(token),
                    1 => Action::Append(token),
                    2 => Action::Delete,
                    _ if optional => Action::Delete,
                    _ => {
                        let values: [&[u8]; 5] = [b"", b"a", b"b", b"c", b"ab"];
                        let value = rng.pick(&values).to_vec();
                        Action::Get(Some(value).filter(|value| !value.is_empty()))
                    }
                };
                let end = if optional { u64::MAX } else { start + 1 + rng.below(6) };
                Operation { start, end, action, optional, log_index: None }
            })
            .collect();
        let expected = brute(&operations, &mut Vec::new(), None);
        let got = check(&operations, 1 << 12);
        let agrees = got == if expected { Verdict::Linearizable } else { Verdict::Not };
        if !agrees {
            return Err(format!(
                "the checker says {got:?}, brute force says {expected}: {operations:#?}"
            ));
        }
        if expected { right += 1 } else { wrong += 1 }
    }
    if right == 0 || wrong == 0 {
        return Err(format!("the histories were all alike: {right} right, {wrong} wrong"));
    }
    Ok(())
}

/// Tries every order of the operations, with every subset of the optional ones.
fn brute(operations: &[Operation], order: &mut Vec<usize>, value: Option<&[u8]>) -> bool {
    let open: Vec<_> = (0..operations.len()).filter(|i| !order.contains(i)).collect();
    if open.iter().all(|&i| operations[i].optional) {
        return true;
    }
    open.iter().any(|&i| {
        let may_be_next = open.iter().all(|&j| operations[j].end >= operations[i].start);
        let Some(next) = operations[i].action.naive_after(value).filter(|_| may_be_next) else {
            return false;
        };
        order.push(i);
        let explains = brute(operations, order, next.as_deref());
        order.pop();
        explains
    })
}
