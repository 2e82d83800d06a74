"""Small helpers for tensors, records and text. Every package may import them, and they import no other package."""
