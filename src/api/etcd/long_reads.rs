//! Decides which reads are slow, and runs them in the node's pool for slow work.

use crate::auth::accesses;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Operand, Step, Txn};
use crate::server::{Service, WorkClass};

/// Runs a conversion to JSON, which cannot wait, in the pool if it is long and a thread is free.
pub(super) fn run_json<T>(service: &Service, is_long: bool, work: impl FnOnce() -> T) -> T {
    match is_long.then(|| service.limits.slow_work.try_acquire(WorkClass::Json)).flatten() {
        Some(permit) => permit.run_in_place(work),
        None => work(),
    }
}

/// Runs `work`, after waiting for a thread if it `is_long` or `scans_values`.
pub(super) async fn run_limited<T>(
    service: &Service,
    is_long: bool,
    scans_values: bool,
    work: impl FnOnce() -> T,
) -> T {
    // Boxed, so that waiting does not enlarge the future of every request.
    let acquire = |class| Box::pin(service.limits.slow_work.acquire(class));
    let permit = if scans_values {
        acquire(WorkClass::ValueScan).await
    } else if is_long {
        acquire(WorkClass::LongRead).await
    } else {
        return work();
    };
    permit.run_in_place(work)
}

/// Whether a transaction compares the values of a key range.
pub(super) fn compares_many_values(txn: &Txn<'_>) -> bool {
    txn.steps.iter().any(|step| {
        let Step::If { compares, .. } = step else { return false };
        compares.iter().any(|it| it.keys.to != End::One && matches!(it.operand, Operand::Value(_)))
    })
}

/// The key ranges that a transaction visits, including those that it compares or deletes.
pub(super) fn ranges<'a>(txn: &Txn<'a>) -> impl Iterator<Item = KeyRange<'a>> {
    accesses::of_txn(txn).into_iter().map(|access| access.range)
}
