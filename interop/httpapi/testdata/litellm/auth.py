"""Takes the place of LiteLLM's database. The API key is the name of the user."""

from litellm.proxy._types import UserAPIKeyAuth


async def authenticate(request, api_key):
    return UserAPIKeyAuth(
        api_key=api_key,
        user_id=api_key,
        user_role="proxy_admin" if api_key == "admin" else None,
        team_id="team-" + api_key,
        org_id="org-" + api_key,
        metadata={"model_rpm_limit": {"throttled": 0}},
    )
