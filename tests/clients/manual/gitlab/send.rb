# Maps GitLab's settings to Rails settings, as GitLab does.
require "action_mailer"

gitlab_rails = {}
@SETTINGS@

names = %w[address port user_name password authentication enable_starttls_auto tls ca_file openssl_verify_mode]
given = names.to_h { |name| [name.to_sym, gitlab_rails["smtp_#{name}"]] }.compact
ActionMailer::Base.smtp_settings = given if gitlab_rails["smtp_enable"]

class Letters < ActionMailer::Base
  def hello(sender)
    mail(from: sender, to: "bob@example.com", subject: "settings", body: "Hello")
  end
end
Letters.hello(gitlab_rails["gitlab_email_from"]).deliver_now
