"""Token budgets for the LiteLLM proxy.

Add the hook to LiteLLM's config.yaml:

    litellm_settings:
      callbacks: tkcoord.litellm.hook

For other settings, create a `BudgetHook(Settings(...))` in a module of your own, and name that.
docs/developers/llm-gateways.md describes the policies, and docs/reference/litellm.md the charges.
"""

from typing import TYPE_CHECKING

from tkcoord.litellm._settings import Settings

if TYPE_CHECKING:
    from tkcoord.litellm._hook import BudgetHook

    hook: BudgetHook

__all__ = ["BudgetHook", "Settings", "hook"]


def __getattr__(name: str) -> object:
    """Imports LiteLLM, and creates the default hook's client, only when they are needed."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from tkcoord.litellm._hook import BudgetHook

    return globals().setdefault(name, BudgetHook() if name == "hook" else BudgetHook)
