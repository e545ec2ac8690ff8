//! Takes one step for all machines of a group concurrently. No step is abandoned when another fails, so that the caller can undo
//! all that has happened.

use futures_util::future::{BoxFuture, join_all};

/// Waits for all steps. Returns the results of those that have succeeded, in their order, and the first error.
pub(crate) fn partition<'a, T, E, Step>(steps: impl IntoIterator<Item = Step>) -> BoxFuture<'a, (Vec<T>, Option<E>)>
where
    T: Send + 'a,
    E: Send + 'a,
    Step: Future<Output = Result<T, E>> + Send + 'a,
{
    let all = join_all(steps);
    Box::pin(async move {
        let mut done = Vec::new();
        let mut failure = None;
        for result in all.await {
            match result {
                Ok(value) => done.push(value),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        (done, failure)
    })
}

/// Waits for all steps. Returns their results in their order, or the first error.
pub(crate) fn complete<'a, T, E, Step>(steps: impl IntoIterator<Item = Step>) -> BoxFuture<'a, Result<Vec<T>, E>>
where
    T: Send + 'a,
    E: Send + 'a,
    Step: Future<Output = Result<T, E>> + Send + 'a,
{
    let all = partition(steps);
    Box::pin(async move {
        let (done, failure) = all.await;
        failure.map_or(Ok(done), Err)
    })
}
