"""Compares RingKV with Redis, and runs its clients and libraries."""
