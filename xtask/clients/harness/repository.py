"""Locates the repository, whose manuals and fixtures the scripts read."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
