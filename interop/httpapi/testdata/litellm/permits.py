"""The default hook with a concurrency limit."""

from tkcoord.litellm import BudgetHook, Settings

hook = BudgetHook(Settings(concurrency_policy="llm-calls"))
