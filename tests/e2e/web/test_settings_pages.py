"""Browser tests of the pages for users, teams, quotas, tokens, secrets and the audit log."""

import pytest
from playwright.sync_api import expect

from tests.e2e.web import test_team_pages
from tests.e2e.web.test_team_pages import LOCALES, MARKUP, check_page

pytestmark = [pytest.mark.browser]
tabs = test_team_pages.tabs
site = test_team_pages.site


def click_and_confirm(button):
    button.click()
    button.page.locator("dialog .strong").click()


@pytest.mark.parametrize("locale", LOCALES)
def test_an_operator_adds_a_user_with_a_team_and_a_token_and_disables_it(site, locale):
    page = site.open(site.bench.operator, "/users", locale)
    page.locator("#user-name").fill("dave")
    page.locator("#new-user button").click()
    row = page.locator("#users tr", has_text="dave")
    row.locator("a[href*=account]").click()
    page.locator("#token-name").fill(MARKUP)
    page.locator("#create").click()
    expect(page.locator("#tokens tbody tr")).to_contain_text([MARKUP])
    dave = site.bench.client(page.locator("#secret").inner_text())
    page.goto(f"{site.url}/teams?team=nlp")
    page.locator("#member-name").fill("dave")
    page.locator("#new-member button").click()
    member = page.locator("#members tr", has_text="dave")
    member.locator("button").first.click()
    expect(member.locator("td").nth(1)).to_have_text("admin" if locale == "en" else "管理员")
    assert dave.get("/v1/whoami").json()["teams"] == {"nlp": "admin"}
    page.goto(f"{site.url}/users")
    click_and_confirm(row.locator("button").first)
    expect(row.locator("td").nth(1)).to_have_text("Operator" if locale == "en" else "运维人员")
    for state, status in ((".revoked", 401), (".active", 200)):
        click_and_confirm(row.locator("button").last)
        expect(row.locator(state)).to_be_visible()
        assert dave.get("/v1/users").status_code == status
    check_page(page, f"users-{locale}")


@pytest.mark.parametrize("locale", LOCALES)
def test_an_operator_creates_limits_and_deletes_a_team(site, locale):
    site.reconcile(2)
    operator = site.bench.operator
    page = site.open(operator, "/teams", locale)
    page.locator("#team-name").fill("语音")
    page.locator("#new-team button").click()
    expect(page.locator("#team")).to_have_value("语音")

    def save(field, **amounts):
        for resource, value in amounts.items():
            page.locator(f"[data-field={field}][data-resource={resource}]").fill(value)
        page.locator("#quota .strong").click()

    save("quota", CPU="2.5", memory="1.5")
    expect(page.locator("#warnings")).to_contain_text("add up to cpu=2.5" if locale == "en" else "合计为 cpu=2.5")
    save("limits", CPU="0")
    expect(page.locator("#notice")).to_contain_text("quota.cpu")
    save("quota", CPU="")
    expect(page.locator("#quota-saved")).not_to_be_empty()
    team = operator.get("/v1/teams/语音").json()
    assert (team["quota"], team["limits"]) == ({"memory": 3 << 29}, {"CPU": 0})
    check_page(page, f"teams-{locale}")
    click_and_confirm(page.locator("#delete-team"))
    expect(page.locator("#team option")).to_have_text(["default", "nlp", "vision"])


@pytest.mark.parametrize("locale", LOCALES)
def test_a_member_changes_only_its_own_secrets(site, locale):
    site.bob.put("/v1/teams/vision/secrets/BOBS", json={"value": "from bob"}).raise_for_status()
    page = site.open(site.alice, "/teams", locale)
    expect(page.locator("#members .name")).to_have_text(["alice", "bob", "carol"])
    expect(page.locator("main button:visible, a[href='/users'], a[href='/audit']")).to_have_count(0)
    page.locator("a[href='/secrets']").click()
    page.locator("#secret-name").fill("KEY")
    page.locator("#secret-value").fill("line one\nline two\n")
    with page.expect_request("**/secrets/KEY") as sent:
        page.locator("#new-secret button").click()
    assert sent.value.post_data_json == {"value": "line one\nline two\n"}
    expect(page.locator("#secrets .name")).to_have_text(["BOBS", "bob", "KEY", "alice"])
    expect(page.locator("#secret-value")).to_have_value("")
    check_page(page, f"secrets-{locale}")
    click_and_confirm(page.locator("#secrets button"))
    expect(page.locator("#secrets .name")).to_have_text(["BOBS", "bob"])


@pytest.mark.parametrize("locale", LOCALES)
def test_a_team_admin_removes_a_member_and_searches_the_audit_log(site, locale):
    for name in ("A", "B"):
        site.bob.put(f"/v1/teams/vision/secrets/{name}", json={"value": "from bob"}).raise_for_status()
    assert site.bob.delete("/v1/teams/vision/members/alice").status_code == 403
    page = site.open(site.carol, "/teams?team=vision", locale)
    click_and_confirm(page.locator("#members tr", has_text="bob").locator(".danger"))
    expect(page.locator("#members .name")).to_have_text(["alice", "carol"])
    page.route("**/v1/audit?*", lambda route: route.continue_(url=route.request.url + "&limit=2"))
    page.goto(f"{site.url}/audit?user=bob")
    page.locator("#more").click()
    targets = page.locator("#audit td:nth-child(4)")
    expect(targets).to_have_text(["vision/alice", "vision/B", "vision/A"])
    expect(page.locator("#more")).to_be_hidden()
    check_page(page, f"audit-{locale}")
    page.locator("#outcome").select_option("denied")
    page.locator("#filters button").click()
    expect(targets).to_have_text(["vision/alice"])
