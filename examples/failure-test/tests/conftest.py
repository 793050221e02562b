"""Gives each test its own copy of the saved cluster `ready`."""

import subprocess
import uuid

import pytest


@pytest.fixture
def podium():
    """A function that runs a podium command on the copy, and returns its output."""
    name = f"test-{uuid.uuid4().hex[:8]}"

    def run(*arguments):
        return subprocess.check_output(["podium", *arguments, "--name", name], text=True).strip()

    try:
        run("local", "snapshot", "load", "ready")
        yield run
    finally:
        run("down", "--force", "--delete", "--yes")
