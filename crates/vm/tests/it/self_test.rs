//! The pool's self-test.

use vm::harness::kernels;

use crate::workers::pool;

#[test]
fn passes_and_leaves_nothing_behind() {
    let pool = pool();
    pool.self_test().unwrap();
    assert_eq!((pool.worker_count(), pool.shelves().len()), (0, 0));
}

#[test]
fn passes_without_the_calls_that_linux_6_1_lacks() {
    kernels::imitate_linux_6_1();
    pool().self_test().unwrap();
}

#[test]
fn a_userfaultfd_that_cannot_watch_memory_is_not_used() {
    kernels::break_userfaultfd();
    let pool = pool();
    assert!(!pool.host().can_watch_memory());
    pool.self_test().unwrap();
}

#[test]
fn fails_if_children_cannot_be_frozen() {
    kernels::break_pagemap();
    let error = pool().self_test().unwrap_err();
    assert!(error.to_string().contains("reading the pagemap failed"), "{error}");
}
